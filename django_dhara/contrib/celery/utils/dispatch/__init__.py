"""Provides `Signal` for projects that define their own Celery signals."""

from django_dhara.contrib.celery.signals import Signal

__all__ = ["Signal"]
