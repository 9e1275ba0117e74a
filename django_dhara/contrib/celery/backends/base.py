"""Exists so that celery-progress can be imported."""


class DisabledBackend:
    """Only a marker. No task and no result uses it."""
