"""What projects import from `celery.contrib.django`."""
