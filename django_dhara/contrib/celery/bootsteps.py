"""Exists so that modules which define Celery boot steps can be imported."""


class Step:
    """Workers do not run boot steps. A system check reports those in `app.steps`, and says what to use instead."""

    def __init__(self, parent: object = None, **options: object) -> None:
        pass


StartStopStep = ConsumerStep = Step
