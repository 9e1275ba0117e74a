"""Projects import `Signal` from here, for signals of their own."""

from django_dhara.contrib.celery.signals import Signal

__all__ = ["Signal"]
