"""Tells an operator what else an action on tasks will change, repeat or leave behind."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from uuid import UUID

from django.db.models import Q
from django.utils.translation import gettext as _
from django.utils.translation import ngettext_lazy

from django_dhara.access.stored_call import InvalidEdit
from django_dhara.admin.actions.action import with_count
from django_dhara.admin.text import visible
from django_dhara.database import sql
from django_dhara.flows.copies import find_new_repeats, find_repeats
from django_dhara.lifecycle.resolve import BY_HAND, COPY_OF
from django_dhara.models import Link, Step, Task
from django_dhara.operate.consequences import Consequences
from django_dhara.states import EXPECTED, RESOLVED, State, StepKind, StepState
from django_dhara.steps.failures import step_name
from django_dhara.tasks import registry

#: The number of steps to read, and the number of names to list.
MAX_STEPS, MAX_NAMES = 10_000, 20
_ARRIVED = (StepState.SENT, StepState.DONE)

_CONSEQUENCES = {
    "parts": ngettext_lazy(
        "This includes %(count)s task that belongs to the same job.",
        "This includes %(count)s tasks that belong to the same job.",
        "count",
    ),
    "canceled_waiters": ngettext_lazy(
        "%(count)s task that waits for this work to succeed will be canceled.",
        "%(count)s tasks that wait for this work to succeed will be canceled.",
        "count",
    ),
    "released_waiters": ngettext_lazy(
        "%(count)s task that waits for this work to end will go on without it.",
        "%(count)s tasks that wait for this work to end will go on without it.",
        "count",
    ),
    "skipped_handlers": ngettext_lazy(
        "%(count)s failure handler will not run for this work, because a cancellation is not a failure.",
        "%(count)s failure handlers will not run for this work, because a cancellation is not a failure.",
        "count",
    ),
    "orphans": ngettext_lazy(
        "%(count)s unfinished task of the same job will still run. To stop it, cancel the job first.",
        "%(count)s unfinished tasks of the same job will still run. To stop them, cancel the job first.",
        "count",
    ),
    "repeated_parts": ngettext_lazy(
        "%(count)s subtask may be added and run a second time, because its parent starts from the beginning.",
        "%(count)s subtasks may be added and run a second time, because their parent starts from the beginning.",
        "count",
    ),
}
_WAIT_FOR_COPY = ngettext_lazy(
    "%(count)s task that waits for the original will wait for the new task instead.",
    "%(count)s tasks that wait for the original will wait for the new task instead.",
    "count",
)


def describe_consequences(found: Consequences | None) -> Iterable[str]:
    if found is None:
        return [_("This may also affect subtasks and waiting tasks. There are too many to count them.")]
    return (with_count(_CONSEQUENCES[name], count) for name, count in found._asdict().items() if count)


class UnexpectedRepeat(InvalidEdit):
    """Since the user's page was shown, someone else has started the work that this retry would do."""

    def __init__(self) -> None:
        super().__init__(_("Someone else has retried or copied the task in the meantime, so it was not run again."))


def refuse_repeats(alias: str, ids: Sequence[UUID], copies: Collection[UUID] = ()) -> None:
    """Raise UnexpectedRepeat if that applies to tasks that the open transaction has retried or made `copies` of."""
    if find_new_repeats(sql.on(alias), ids, copies):
        raise UnexpectedRepeat


def repeat_warnings(alias: str, ids: Sequence[UUID]) -> dict[str, bool]:
    """Return the context of the warning that a retry of these tasks would do the work of other tasks again."""
    resolved = Task.objects.using(alias).filter(pk__in=ids, error_fingerprint__startswith=RESOLVED)
    resolved = resolved.exclude(error_fingerprint__startswith=EXPECTED)
    return {"is_resolved": resolved.exists(), "is_repeat": bool(find_repeats(sql.on(alias), ids))}


def describe_copying(alias: str, ids: Sequence[UUID]) -> Iterator[str]:
    """Yield a sentence for each way in which copies of these tasks would differ from a retry."""
    if not ids:
        return
    rows = Step.objects.using(alias).filter(task_id__in=ids).values_list("started_at", "kind", "name", "state")
    steps = [row[1:] for row in sorted(rows[:MAX_STEPS])]
    if names := [name for kind, name, state in steps if kind != StepKind.MESSAGE and state != StepState.FAILED]:
        yield _("These steps will run again, with new tokens: %s.") % _join(names)
    if names := [name for kind, name, state in steps if kind == StepKind.MESSAGE and state in _ARRIVED]:
        yield _("These messages will not follow, and must be sent again: %s.") % _join(names)
    yield from _describe_links(alias, ids)
    tasks = Task.objects.using(alias).filter(id__in=ids)
    if tasks.filter(idempotency_key__isnull=False).exclude(idempotency_key__regex=f"^({COPY_OF}|{BY_HAND})").exists():
        yield _("The idempotency key will not follow. Messages that are sent to that key will not reach the new task.")
    for function in tasks.filter(checkpoint__isnull=False).values_list("function", flat=True).distinct():
        if function in registry.internal:
            yield _("Recipients who have already received the email will receive it again.")
        else:
            yield _("The checkpoint of %s will not follow.") % visible(function)


def _describe_links(alias: str, ids: Sequence[UUID]) -> Iterator[str]:
    links, status = Link.objects.using(alias), Link.Status
    if links.filter(upstream_id__in=ids, kind=Link.Kind.CALL, argument__isnull=False).exists():
        yield _("The task that has called this one will not get the new result. Use “Retry” to let it go on.")
    waiters = Task.objects.using(alias).filter(state=State.HELD, awaits="succeeded")
    owners = links.filter(upstream_id__in=ids, kind=Link.Kind.AFTER).values("owner_id")
    if count := waiters.filter(pk__in=owners).count():
        yield with_count(_WAIT_FOR_COPY, count)
    parts = links.filter(status__in=status.values, owner_id__in=ids, kind__in=(Link.Kind.PART, Link.Kind.CALL))
    if parts.filter(Q(status__in=(status.OPEN, status.COMPLETED)) | Q(upstream_id__in=ids)).exists():
        yield _("Subtasks and called tasks will be enqueued again, even those that have completed or will still run.")


def _join(names: list[str]) -> str:
    names = [*dict.fromkeys(map(step_name, names))]
    return ", ".join([*(visible(name) for name in names[:MAX_NAMES]), *["…"] * (len(names) > MAX_NAMES)])
