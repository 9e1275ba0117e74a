"""Exists so that celery-progress can be imported."""


class DisabledBackend:
    """A placeholder for `isinstance` checks. It is never instantiated by this package."""
