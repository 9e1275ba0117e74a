"""Provides the Celery app and task classes."""

from django_dhara.contrib.celery.app.application import Celery, app_or_default, shared_task

__all__ = ["Celery", "app_or_default", "shared_task"]
