"""Lets modules load that extend Celery's worker with steps."""


class Step:
    """Workers do not run its subclasses. A system check names those in `app.steps`, and what to use instead."""

    def __init__(self, parent: object = None, **options: object) -> None:
        pass


StartStopStep = ConsumerStep = Step
