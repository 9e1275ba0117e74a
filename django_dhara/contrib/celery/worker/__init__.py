"""What projects import from `celery.worker`."""
