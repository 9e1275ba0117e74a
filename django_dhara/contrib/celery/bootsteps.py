"""Lets modules load that extend Celery's worker with steps."""


class Step:
    """Workers do not run its subclasses. A system check names those in `app.steps`, and what to use instead."""


StartStopStep = ConsumerStep = Step
