"""Lets modules load that extend Celery's worker with a request class."""


class Request:
    """Workers do not use its subclasses. A system check names the tasks that have one, and what to use instead."""
