"""For libraries whose import lines a project cannot change."""

import sys
from collections.abc import Sequence
from importlib import import_module
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from pkgutil import walk_packages
from types import ModuleType

from django.core.exceptions import ImproperlyConfigured

from django_dhara.contrib.celery.app import shared_task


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
    if _SENTRY not in sys.meta_path:
        sys.meta_path.insert(0, _SENTRY)


def adopt_shared_tasks() -> None:
    """Let Celery's `shared_task` make tasks of this package from now on. The rest of Celery stays as it is.

    Raises:
        ImproperlyConfigured: Celery is not installed.
    """
    if "celery" not in sys.modules and find_spec("celery") is None:
        raise ImproperlyConfigured("Celery is not installed. Call stand_in_for_celery(), not adopt_shared_tasks().")
    # The package `celery` is lazy: it copies the name from `celery.app` again whenever it loads that module's names.
    for name in ("celery.app", "celery"):
        vars(import_module(name))["shared_task"] = shared_task


class _SentryIntegration(MetaPathFinder, Loader):
    """Sentry's integration needs Celery's internals. Its own error would say that Celery is not installed."""

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        return ModuleSpec(name, self) if name == "sentry_sdk.integrations.celery" else None

    def exec_module(self, module: ModuleType) -> None:
        # `sentry_sdk.init()` tries this import too, and goes on only after this class of error.
        raise sys.modules["sentry_sdk.integrations"].DidNotEnable(
            "CeleryIntegration does not work after stand_in_for_celery(). Remove it and its import: "
            "workers of django_dhara report the errors of tasks to Sentry without it."
        )


_SENTRY = _SentryIntegration()
