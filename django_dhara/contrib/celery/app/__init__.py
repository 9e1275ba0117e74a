"""The app and its tasks."""

from django_dhara.contrib.celery.app.application import Celery, shared_task

__all__ = ["Celery", "shared_task"]
