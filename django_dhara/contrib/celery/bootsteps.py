"""Exists so that modules which define Celery boot steps can be imported."""


class Step:
    """A placeholder, since workers do not run boot steps. A system check reports steps and suggests an alternative."""

    def __init__(self, parent: object = None, **options: object) -> None:
        pass


StartStopStep = ConsumerStep = Step
