"""Lets celery-progress load."""


class DisabledBackend:
    """Only a marker. No task and no result uses it."""
