"""Chooses the files, applies the rules and builds the messages."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import cache
from importlib import import_module
from inspect import ismethod
from pathlib import Path
from typing import Any

from django.apps import apps
from django.conf import settings
from django.core.checks import CheckMessage, Info, Warning
from django.db import connections
from django.template import engines
from django.utils.module_loading import import_string
from psycopg import IsolationLevel

from django_dhara.conf import capacity
from django_dhara.contrib.celery import _loading, _lookup, _options, _state, signals
from django_dhara.contrib.celery._audit import calls, handlers, hooks, names, overrides, pickled, versions, workers
from django_dhara.contrib.celery._audit.module import PACKAGE, Finding, Module
from django_dhara.contrib.celery.app.task import Task
from django_dhara.tasks import sources
from django_dhara.telemetry.floods import TASKS_LOGGER

#: A line with this comment is not reported.
CHECKED = "# dhara: checked"
_RULES: tuple[Any, ...] = (
    *names.RULES,
    *calls.RULES,
    *handlers.RULES,
    *hooks.RULES,
    *overrides.RULES,
    *pickled.RULES,
    *versions.RULES,
    *workers.RULES,
)
#: The supported options that django-celery-beat leaves out when it copies an entry to its table.
_IGNORED_IN_ROWS = ("countdown", "expires", "soft_time_limit", "time_limit")
_SIZE_LIMITS = {
    "MAX_PAYLOAD_BYTES": "arguments are refused",
    "MAX_RESULT_BYTES": "results are lost, and update_state() fails with a larger `meta`",
}
_USES_THREADS = (
    "Workers use threads. Start them with --processes, unless your tasks and their libraries are thread-safe."
)
_GENERAL_DIFFERENCES = (
    "A task that is enqueued in a transaction starts after the commit, and is lost in a rollback.",
    "A rollback also undoes revoke() and forget(). For a waiting task, task_revoked is sent in the caller's process.",
    "A task whose process is killed, as at a hard time limit, sends task_failure but not task_postrun.",
    (
        "All tasks of a flow are enqueued at once, so routers, an overridden apply_async(), task_revoked and "
        "publish receivers that write to a message do not see the result of the previous task in `args`."
    ),
    (
        "Errbacks run later, each in its own task: after on_failure(), in any order, and without the language or "
        "other context that the failed run has set."
    ),
    "A request id or a language that a task sets reaches neither its later tasks nor a retry with equal arguments.",
    "A context variable lasts for one run, even if one-time setup sets it, as numpy.seterr() in a late import does.",
    "A delayed task or a retry waits behind all tasks that were enqueued before it was due, and may expire first.",
    "Hooks and signals of a run are called before its outcome is stored, so AsyncResult does not show it yet.",
    "A retry with the same arguments and options skips apply_async(), routers and the publish signals.",
    "retry() and replace() take effect when the run ends. They are lost if it is stopped first, as at a time limit.",
    "If a member of a chord's header is revoked or expires, the chord is REVOKED and its errbacks do not run.",
    "Each enqueue is a query. Code that counts, logs or forbids queries sees it, and it needs write access.",
    "Each read of a result is a query too, so a task is more likely to end between two reads in the same view.",
    "Workers keep connections for CONN_MAX_AGE. A setting changed by an SQL function can reach the next task.",
    _USES_THREADS,
    "Every child process, including a replacement, runs your imports and AppConfig.ready() again.",
    "A new child imports the code that is on disk then, so stop workers before you change it in place.",
    "Time limits apply on threads too, whereas Celery's pools `threads` and `solo` ignore them.",
    "A run that has no time limit in Celery is stopped after {timeout:g} s (TIMEOUT_SECONDS).",
    (
        "A stopping worker waits only for its --drain-timeout, and then gives its tasks 3 s for `finally` blocks. "
        "A task with acks_late runs again from the start, even if `expires` has passed since its first run began. "
        "Any other task is DEAD."
    ),
    "Stop a worker with a single SIGTERM. A second one interrupts its tasks at once, and SIGQUIT kills it.",
    "Arguments and results are stored in the database, and the admin shows them (see REDACT).",
    (
        "They are JSON, so subclasses of str, dict and list become plain values. NUL characters, lone surrogates, "
        "NaN and infinity are refused in arguments, and replaced in results. Clean what users send. "
        "Long messages of exceptions are shortened."
    ),
    "Each worker replaces beat and needs its settings and environment, unless started with --no-schedule.",
    "An entry of beat runs only once for all the times that it has missed while no worker was running.",
    "Workers add no handler to the root logger. Add one in LOGGING to see your tasks' INFO lines.",
    (
        "Tasks with {first} priority numbers run first. Each "
        "number counts, whereas Celery on Redis treats 0 to 2, 3 to 5 and 6 to 8 as equal. Queues have no order."
    ),
    "A worker serves all queues unless you pass --queues, even those that no Celery worker has served.",
    "The queue 'celery' is called 'default'. Code that reads the broker's own keys finds nothing.",
    'Rarer cases are listed under "Smaller differences" in docs/reference/celery.md.',
)


def find_differences() -> list[CheckMessage]:
    _import_views()
    files = _find_files()
    messages = (message for name, path in files.items() for message in check_file(name, path))
    return [*messages, *check_settings(), _summary(files)]


def _import_views() -> None:
    """Import the views, middleware and template tags, which may connect receivers. `--tag` skips the checks that do."""
    if getattr(settings, "ROOT_URLCONF", None):
        import_module(settings.ROOT_URLCONF)
    engines.all()
    for path in settings.MIDDLEWARE:
        with suppress(ImportError):  # as in Django's checks; a worker may lack a package that only the site needs
            import_string(path)


def check_settings() -> Iterator[CheckMessage]:
    """Report the settings that need a decision before the switch."""
    backend = _lookup.get_backend()
    for name, consequence in _SIZE_LIMITS.items():
        if not _is_chosen(backend, name) and (limit := getattr(backend.settings, name.lower())) <= 1_000_000:
            message = f"Celery has no equivalent of {name}. Above {limit:,} bytes of JSON, {consequence}."
            hint = f"Set OPTIONS[{name!r}] in TASKS. If tasks pass files, mail or long lists, set it to 50_000_000."
            yield Warning(message, hint=hint, id="dhara.W149")
    if not _is_chosen(backend, "DRAIN_SECONDS"):
        message = (
            f"A stopping worker ends its tasks after {backend.settings.drain_seconds:g} s, whereas Celery waits for "
            "them. `finally` does not run, so a lock in the cache stays set, and can block the next run."
        )
        hint = (
            "Set OPTIONS['DRAIN_SECONDS'] in TASKS to the duration of your longest task, and let deploys wait as long."
        )
        yield Warning(message, hint=hint, id="dhara.W149")
    if any(app.conf.task_always_eager for app in _state.apps()):
        hint = "Turn it off in production. Some projects turn it on whenever they have no broker URL."
        yield Warning("With task_always_eager, tasks run in the caller, not in a worker.", hint=hint, id="dhara.W149")
    if all(app.is_implicit for app in _state.declared.apps):
        hint = "If the project has an app, import it in the project's __init__.py. There is no -A."
        yield Warning("Django imports no Celery app, so its configuration is not used.", hint=hint, id="dhara.W149")
    level = connections.settings[backend.settings.database]["OPTIONS"].get("isolation_level")
    if level in (IsolationLevel.REPEATABLE_READ, IsolationLevel.SERIALIZABLE):
        message = "At this isolation level, a result never changes within a transaction, and get() raises an error."
        yield Warning(message, hint="Poll and wait outside atomic() and ATOMIC_REQUESTS.", id="dhara.W149")
    for library in filter(apps.is_installed, ("cachalot", "cacheops")):
        message = f"{library} clears its cache after the commit, so a task may start first and read outdated rows."
        hint = "Bypass the cache in such tasks" + (", or keep on_commit() for them." if library == "cacheops" else ".")
        yield Warning(message, hint=hint, id="dhara.W149")
    yield from _check_logging()
    yield from _check_repeated_methods()
    yield from _check_entry_options()


def _is_chosen(backend: Any, option: str) -> bool:
    return option in backend.options or bool(os.environ.get(f"DHARA_{option}"))


def _check_entry_options() -> Iterator[CheckMessage]:
    """Dhara obeys the options that either of Celery's schedulers does, so some of them may be new to an entry."""
    for app, name, entry in _loading.beat_entries():
        scheduler = str(app.conf.beat_scheduler or "")  # it can also be chosen on the command line
        uses_rows = "django_celery_beat" in scheduler or apps.is_installed("django_celery_beat")
        ignored = _IGNORED_IN_ROWS if uses_rows else ("expire_seconds",)
        options = (entry.get("options") or {}) if isinstance(entry, Mapping) else {}
        for option in filter(options.get, ignored):
            previous = "django-celery-beat's scheduler" if uses_rows else "Celery's own scheduler"
            message = f"The option {option!r} of the beat_schedule entry {name!r} applies, but {previous} ignores it."
            yield Warning(message, hint="Remove the option, unless you want it to start applying.", id="dhara.W149")


def _check_repeated_methods() -> Iterator[CheckMessage]:
    for signal in (each for each in vars(signals).values() if isinstance(each, signals.Signal)):
        methods = Counter((key.__func__, sender) for key, sender in signal.receivers if ismethod(key))
        for name in sorted(function.__qualname__ for (function, _), count in methods.items() if count > 1):
            message = f"{signal.name} calls {name}() for several objects. Celery 5.6 calls it only for the first."
            yield Warning(message, hint="If all of them should be called, give each a dispatch_uid.", id="dhara.W143")


def _check_logging() -> Iterator[CheckMessage]:
    loggers: Any = (settings.LOGGING or {}).get("loggers", {})
    for logger in () if "django_dhara" in loggers else loggers:
        if str(logger).split(".")[0] == "celery" and logger != "celery.task" and loggers[logger].get("handlers"):
            hint = f"Also add its handlers to 'django_dhara' and {TASKS_LOGGER!r}, whose records have other texts."
            yield Warning(f"A worker's own messages do not go to the logger {logger!r}.", hint=hint, id="dhara.W149")


def check_file(name: str, path: Path) -> Iterator[CheckMessage]:
    source = sources.read(path)
    module, lines = Module(name, path, source), source.split("\n")
    nodes: list[Any] = module.nodes
    found = {
        (node.lineno, finding)
        for node in nodes
        for rule in _rules_for(node.__class__)
        for finding in _apply(rule, module, node)
    }
    shown_path = path.relative_to(Path.cwd()) if path.is_relative_to(Path.cwd()) else path
    for line, finding in sorted(_without_thread_advice(found) if _uses_processes() else found):
        if CHECKED not in lines[line - 1]:
            yield Warning(finding.difference, finding.remedy, f"{shown_path}:{line}", f"dhara.{finding.id}")


def _uses_processes() -> bool:
    return capacity.uses_processes(_lookup.get_backend().settings)


def _without_thread_advice(found: set[tuple[int, Finding]]) -> Iterator[tuple[int, Finding]]:
    """W147 applies only to threads. Other findings that advise processes also name a difference that remains."""
    for line, finding in found:
        if finding.id != "W147":
            yield line, finding._replace(remedy=finding.remedy.removeprefix(calls.USE_PROCESSES).strip())


@cache
def _rules_for(cls: type) -> list[Any]:
    return [rule for kind, rule in _RULES if issubclass(cls, kind)]


def _apply(rule: Any, module: Module, node: Any) -> Iterator[Finding]:
    try:
        yield from rule(module, node)
    except Exception as error:  # noqa: BLE001 - the project's objects can raise anything
        yield Finding("W148", f"This line could not be checked: {error!r}.", "If it uses Celery, check it by hand.")


def _find_files() -> dict[str, Path]:
    """Return the project's files. An installed package counts too if it has the URLconf or imports this package."""
    files = dict(sources.project_files())
    own = {str(getattr(settings, name, "")).partition(".")[0] for name in ("SETTINGS_MODULE", "ROOT_URLCONF")}
    with_tasks = {task.__module__.partition(".")[0] for task in _state.declared.tasks.values()}
    for package in (own | with_tasks) - {"django_dhara"}:
        found = dict(sources.package_files(package))
        if package in own or any(PACKAGE in sources.read(path) for path in found.values()):
            files |= found
    return files


def _summary(files: dict[str, Path]) -> CheckMessage:
    """List the differences that depend on the data or on the deployment, so that no line of code shows them."""
    options = _lookup.get_backend().settings
    first = "low" if _options.priority_sign(Task()) < 0 else "high"
    texts = [text for text in _GENERAL_DIFFERENCES if text != _USES_THREADS or not _uses_processes()]
    differences = [text.format(timeout=options.timeout_seconds, first=first) for text in texts]
    packages = ", ".join(sorted({name.partition(".")[0] for name in files if "." in name}))
    return Info(
        "\n\t- ".join([f"Read {len(files)} files ({packages}). These differences apply to all tasks:", *differences]),
        hint=f"If a line that a warning names is fine as it is, end it with the comment `{CHECKED}`.",
        id="dhara.I101",
    )
