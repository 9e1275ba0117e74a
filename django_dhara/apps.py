"""The app configuration. The app's label is `dhara`, so its table names start with `dhara_`."""

import os
import signal
import sys
from importlib.util import find_spec
from types import TracebackType
from typing import Any

from django.apps import AppConfig
from django.apps import apps as global_apps
from django.conf import settings
from django.db import router
from django.utils.translation import gettext_lazy as _

from django_dhara.conf.default_backend import provide_backend


class DharaConfig(AppConfig):
    name = "django_dhara"
    label = "dhara"
    verbose_name = _("Dhara task queue")
    default_auto_field = "django.db.models.BigAutoField"

    def __init__(self, app_name: str, app_module: Any) -> None:
        super().__init__(app_name, app_module)
        provide_backend()
        _exit_on_sigterm()
        _opt_out_of_query_caches()
        _wait_for_fix_on_load_error()

    def ready(self) -> None:
        from django.db.models.signals import post_migrate, pre_migrate

        from django_dhara import checks
        from django_dhara.conf import project
        from django_dhara.mail import checks as mail_checks
        from django_dhara.telemetry import counters, log_receivers

        pre_migrate.connect(_guard_going_back, sender=self)
        post_migrate.connect(_redact_admin_log, sender=self)
        checks.install()
        mail_checks.install()
        log_receivers.install()
        counters.limit_series(project.read_with_fallbacks().metrics_max_series)
        if os.environ.get("PROMETHEUS_MULTIPROC_DIR") and find_spec("prometheus_client"):
            from django_dhara.metrics import shared

            shared.install()


def _guard_going_back(using: str, plan: Any = None, **kwargs: Any) -> None:
    from django_dhara.management import migration_history

    backwards = [migration for migration, is_backwards in plan or () if is_backwards]
    migration_history.refuse_to_unapply_dependents(backwards)
    migration_history.refuse_to_leave_tasks_to_version_1(backwards, using)


def _redact_admin_log(using: str, apps: Any = None, **kwargs: Any) -> None:
    """Up to table format 6, the entries of bulk changes quote arguments, and Django's *Recent actions* shows them."""
    from django.db.models import CharField, F, Value
    from django.db.models.functions import Concat, Left, StrIndex

    try:
        entries = (apps or global_apps).get_model("admin", "LogEntry").objects.using(using)
    except LookupError:  # the admin is not installed, or not migrated yet
        return
    if router.allow_migrate_model(using, entries.model):
        changes = entries.filter(content_type__app_label="dhara", content_type__model="bulkchange")
        verb = Left("object_repr", StrIndex("object_repr", Value(" ")))
        changes.exclude(object_repr__endswith=F("object_id")).update(
            object_repr=Concat(verb, "object_id", output_field=CharField())
        )


def _opt_out_of_query_caches() -> None:
    """django-cachalot and django-cacheops do not see what workers write, so they would return outdated tasks."""
    packages = {app.partition(".")[0] for app in settings.INSTALLED_APPS}
    if "cachalot" in packages:
        name = "CACHALOT_UNCACHABLE_APPS"
        setattr(settings, name, (*getattr(settings, name, ()), DharaConfig.label))
    if "cacheops" in packages:
        name = "CACHEOPS"
        setattr(settings, name, {**getattr(settings, name, {}), f"{DharaConfig.label}.*": None})


def _exit_on_sigterm() -> None:
    """Make SIGTERM stop our management commands during Django's startup, even when they run as PID 1.

    The kernel does not deliver a signal to PID 1 unless the process has a handler for it. Without this handler, a
    container that has no init process would ignore SIGTERM and be killed at the end of its grace period. The commands
    install their own handlers later.
    """
    is_dhara_command = len(sys.argv) > 1 and sys.argv[1].startswith("dhara_")
    if os.getpid() == 1 and is_dhara_command and signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
        signal.signal(signal.SIGTERM, lambda number, frame: os._exit(128 + number))


def _wait_for_fix_on_load_error() -> None:
    """If the apps fail to load under auto-reload, wait for a code change instead of exiting, as `runserver` does."""
    is_child = sys.orig_argv[-2:-1] == ["dhara-child"]  # it has its worker's `sys.argv`; see `interpreters.py`
    if sys.argv[1:2] not in (["dhara_worker"], ["dhara_dev"]) or is_child:
        return
    previous_hook = sys.excepthook

    def hook(kind: type[BaseException], error: BaseException, traceback: TracebackType | None) -> None:
        from django_dhara.management import reload

        reload.handle_uncaught(error)
        previous_hook(kind, error, traceback)

    sys.excepthook = hook
