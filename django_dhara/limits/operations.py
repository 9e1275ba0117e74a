"""Changes, pauses and resumes limits at run time."""

from __future__ import annotations

from collections.abc import Callable
from datetime import datetime, timedelta
from typing import TYPE_CHECKING

from django_dhara.compat import DjangoTask
from django_dhara.database import sql
from django_dhara.database.blocking import blocking
from django_dhara.encoding.typed import to_plain
from django_dhara.limits import rules
from django_dhara.limits.keys import format_key_value
from django_dhara.tasks import registry, shards
from django_dhara.tasks.backends import get_dhara_backend
from django_dhara.tasks.limits import AnyLimit, check_number

if TYPE_CHECKING:
    from django_dhara.limits.overrides import Subject


@blocking()
def set(limit: AnyLimit | str, number: int, *, key: object = None, backend: str = "default") -> bool:  # noqa: A001
    """Override the maximum of a limit or a rate at run time. Running tasks continue.

    Args:
        limit: a named limit, or its name.
        key: override it only for this value of `per`, such as one customer. This takes precedence over an override of
            the whole limit.

    Returns:
        False if the override already had this value.

    Raises:
        ValueError: there is no such limit, or the number is not valid.
    """
    from django_dhara.limits import overrides

    return _on_each(
        backend, lambda alias: overrides.set_number(_limit_subject(limit, key, alias), check_number(number))
    )


@blocking()
def reset(limit: AnyLimit | str, *, key: object = None, backend: str = "default") -> bool:
    """Undo `set()` for the same `limit` and `key`. Returns False if there was no override."""
    from django_dhara.limits import overrides

    return _on_each(backend, lambda alias: overrides.reset(_limit_subject(limit, key, alias)))


@blocking()
def pause(
    what: DjangoTask | AnyLimit | str,
    *,
    key: object = None,
    reason: str = "",
    until: datetime | timedelta | float | None = None,
    backend: str = "default",
) -> bool:
    """Pause a function, a limit or a key, so that the affected tasks do not start. Durable tasks stop between steps.

    Args:
        what: a task (with or without limits), a named limit, or the name of a limit.
        key: pause only this value of the limit's `per`.
        reason: a note that is shown on each task blocked by the pause.
        until: when the pause ends automatically: a datetime, or seconds or a timedelta from now.

    Returns:
        False if it was already paused. In that case its reason and end time are updated.

    Raises:
        ValueError: there is no such limit, or a value is not valid.
    """
    from django_dhara.limits import overrides

    return _on_each(
        _backend_for(what, backend), lambda alias: overrides.pause(_subject(what, key, alias), reason, until)
    )


@blocking()
def resume(what: DjangoTask | AnyLimit | str, *, key: object = None, backend: str = "default") -> bool:
    """Undo `pause()` for the same `what` and `key`. Returns False if it was not paused."""
    from django_dhara.limits import overrides

    return _on_each(_backend_for(what, backend), lambda alias: overrides.resume(_subject(what, key, alias)))


@blocking()
def try_now(limit: AnyLimit | str, *, key: object = None, backend: str = "default") -> bool:
    """Let a breaker send a probe at once, for one `key` or for all open keys. Returns False if none is open.

    If all tasks of a key wait for a retry, the first becomes due. A rollback does not undo this.

    Raises:
        ValueError: there is no such breaker.
    """
    from django_dhara.limits import probe_now

    return _on_each(backend, lambda alias: probe_now.try_now(_limit_subject(limit, key, alias, breaker=True)).is_open)


def _on_each(backend: str, change: Callable[[str], bool]) -> bool:
    """Apply a change to a backend, or to each of its shards. Returns whether anything has changed."""
    return any(shards.on_each(shards.expand(backend), change))


def _backend_for(target: DjangoTask | AnyLimit | str, alias: str) -> str:
    return target.backend if isinstance(target, DjangoTask) and alias == "default" else alias  # type: ignore[misc]


def _subject(target: DjangoTask | AnyLimit | str, key: object, alias: str) -> Subject:
    from django_dhara.limits.overrides import Subject

    if not isinstance(target, DjangoTask):  # type: ignore[misc]  # a plain class at run time
        return _limit_subject(target, key, alias)
    if key is not None:
        raise ValueError(f"key cannot be used with the task {target.module_path}. Pass a limit or its name instead.")
    return Subject(get_dhara_backend(alias).settings.database, alias, target.module_path, is_function=True)


def _limit_subject(limit: object, key: object, alias: str, *, breaker: bool = False) -> Subject:
    from django_dhara.limits.overrides import Subject

    database = get_dhara_backend(alias).settings.database
    if isinstance(limit, AnyLimit) and limit.name:
        name, rule = limit.name, rules.make_rule(limit)
    else:
        registry.discover()
        known_limits = rules.limits_in_code(alias) | rules.read_declared_limits(sql.on(database), alias)
        if not isinstance(limit, str) or limit not in known_limits:
            label = getattr(limit, "module_path", limit)
            raise ValueError(
                f"{label!r} is not the name of a limit. Known limits: {', '.join(sorted(known_limits)) or 'none'}."
            )
        name, rule = limit, known_limits[limit].rule
    if breaker and not rule.give_up_after:
        raise ValueError(f"The limit {name!r} is not a breaker, so it has no probes.")
    if key is not None and not rule.per:
        raise ValueError(f"Cannot use key={key!r}, because the limit {name!r} was defined without per=.")
    declared_limits = [
        limit,
        *(task_limit for task in registry.limited.values() for task_limit in task.limits if task_limit.name == name),
    ]
    if not any(callable(getattr(declared_limit, "per", None)) for declared_limit in declared_limits):
        key = to_plain(key)  # the key is a task argument, so convert it to the form in which it is stored
    return Subject(database, alias, name, "" if key is None else format_key_value(key))
