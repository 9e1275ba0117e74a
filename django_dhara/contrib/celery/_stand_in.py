"""For libraries whose import lines a project cannot change."""

import sys
from importlib import import_module
from pkgutil import walk_packages

from django.core.exceptions import ImproperlyConfigured


def stand_in_for_celery() -> None:
    """Let `import celery` return this package, in the whole process.

    Raises:
        ImproperlyConfigured: Celery is imported already.
    """
    package = sys.modules[__package__]
    if sys.modules.setdefault("celery", package) is not package:
        raise ImproperlyConfigured(
            "Celery is imported already. Call stand_in_for_celery() earlier: at the top of the project's __init__.py."
        )
    for module in walk_packages(package.__path__, f"{__package__}."):
        sys.modules["celery" + module.name.removeprefix(__package__)] = import_module(module.name)
