"""Exists so that modules which define Celery boot steps can be imported."""


class Step:
    """A placeholder. Workers do not run boot steps, so a system check reports them and suggests an alternative."""

    def __init__(self, parent: object = None, **options: object) -> None:
        pass


StartStopStep = ConsumerStep = Step
