"""Exists so that modules which define a custom Celery request class can be imported."""


class Request:
    """Workers do not use request classes. A system check reports the tasks that have one, and says what to use."""
