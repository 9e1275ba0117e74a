"""The example project: a shop that runs its background work with django_dhara."""
