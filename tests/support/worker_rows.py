"""Rows of workers."""

from django_dhara.models import Worker


def worker_row(**columns):
    values = {"backend": "default", "name": "w", "host": "box", "pid": 1, "version": "1", "concurrency": 1}
    return Worker.objects.create(**{**values, "lease_seconds": 30.0, **columns})
