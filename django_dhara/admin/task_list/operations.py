"""The actions that operators can apply to tasks. Each changed task gets an entry in Django's admin log."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from itertools import chain
from types import MappingProxyType
from typing import Any, NamedTuple
from uuid import UUID

from django.contrib.admin.models import CHANGE, DELETION
from django.utils.functional import Promise
from django.utils.translation import gettext_lazy as _
from django.utils.translation import ngettext, ngettext_lazy, override

from django_dhara.admin import audit
from django_dhara.admin.actions.action import Result, summarize
from django_dhara.admin.actions.rows import MISSING_TEXT
from django_dhara.admin.task_list.consequences import refuse_repeats
from django_dhara.admin.text import format_number, visible
from django_dhara.database import sql
from django_dhara.humanize import format_duration
from django_dhara.models import Task
from django_dhara.operate import bulk
from django_dhara.operate import tasks as operations
from django_dhara.operate.transitions import MADE_DUE, ChangeResult
from django_dhara.states import FINAL, QUEUED, REVIVABLE, State, StepState
from django_dhara.steps.records import display_name
from django_dhara.steps.waiting import current_waits

#: The result for a finished task of which only the parts were changed, and the log messages for Cancel and Retry.
_SUBTASKS, _SUBTASK_MESSAGES = "subtasks", ("Canceled its unfinished subtasks.", "Retried its canceled subtasks.")


_SKIPPED = {
    bulk.BUSY: ngettext_lazy(
        "%(count)s is locked by another operation (try again)",
        "%(count)s are locked by another operation (try again)",
        "count",
    ),
    bulk.MISSING: MISSING_TEXT,
    bulk.STOPPING: ngettext_lazy(
        "%(count)s has canceled subtasks that are still running (try again)",
        "%(count)s have canceled subtasks that are still running (try again)",
        "count",
    ),
    bulk.SUPERSEDED: ngettext_lazy(
        "%(count)s was replaced by a newer job with the same idempotency keys",
        "%(count)s were replaced by a newer job with the same idempotency keys",
        "count",
    ),
    bulk.DOOMED: ngettext_lazy(
        "%(count)s would be canceled again at once, because of the tasks that it waits for",
        "%(count)s would be canceled again at once, because of the tasks that they wait for",
        "count",
    ),
}
_SPREAD = ngettext_lazy("%(count)s task spread over %(time)s", "%(count)s tasks spread over %(time)s", "count")


class TaskAction(NamedTuple):
    """An action that users can apply to tasks, such as cancel or retry."""

    #: The name of the admin action, which is also used in URLs.
    name: str
    #: The label of the action's button.
    label: Promise | str
    #: The required permission, from `models.Task.Meta.permissions`.
    permission: str
    #: The name of the operation to pass to `operations.change()`.
    change: operations.Verb
    #: Maps each possible result of the action to a `(summary text, log message)` pair. If the action changed no tasks,
    #: the summary text of the first entry is shown with a count of 0.
    answers: Mapping[str, tuple[Any, str]]
    #: The summary text for tasks that were skipped because the action does not apply to them.
    refused: Any
    #: The explanation on the confirmation page.
    explanation: Promise | str
    #: The name of the action's argument, if it takes one.
    argument: str = ""
    #: The button label for a single task, if it differs from `label`.
    label_of_one: Promise | str = ""

    @property
    def button(self) -> Promise | str:
        """The button label for a single task."""
        return self.label_of_one or self.label

    @property
    def is_retry(self) -> bool:
        """Whether the action runs a dead or canceled task again."""
        return self.change in ("revive", "retry_from", "copy")


CANCEL = TaskAction(
    name="cancel",
    label=_("Cancel"),
    permission="cancel_task",
    change="cancel",
    answers={
        "canceled": (
            ngettext_lazy("%(count)s task canceled", "%(count)s tasks canceled", "count"),
            "Canceled before it ran.",
        ),
        "requested": (
            ngettext_lazy("%(count)s running task asked to stop", "%(count)s running tasks asked to stop", "count"),
            "Asked to stop while it ran.",
        ),
    },
    refused=ngettext_lazy("%(count)s had already finished", "%(count)s had already finished", "count"),
    explanation=_("Pending and held tasks will not start. Running tasks are asked to stop, and will not start again."),
)
RETRY = TaskAction(
    name="retry",
    label=_("Retry"),
    permission="revive_task",
    change="revive",
    answers={"revived": (ngettext_lazy("%(count)s task retried", "%(count)s tasks retried", "count"), "Retried.")},
    refused=ngettext_lazy(
        "%(count)s was neither dead nor canceled", "%(count)s were neither dead nor canceled", "count"
    ),
    explanation=_(
        "Dead and canceled tasks will run again with their attempt count reset. Earlier attempts remain visible."
    ),
)
RUN_NOW = TaskAction(
    name="run_now",
    label=_("Run now"),
    permission="run_task_now",
    change="run_now",
    answers={
        MADE_DUE: (ngettext_lazy("%(count)s task due now", "%(count)s tasks due now", "count"), "Set to run now."),
        "woken": (
            ngettext_lazy(
                "%(count)s task was woken but will go on waiting (to end a wait, use “Skip sleep” or “Send message”)",
                "%(count)s tasks were woken but will go on waiting (to end a wait, use “Skip sleep” or “Send message”)",
                "count",
            ),
            "Woken, without ending its wait.",
        ),
    },
    refused=ngettext_lazy("%(count)s was not scheduled for later", "%(count)s were not scheduled for later", "count"),
    explanation=_(
        "Tasks that are scheduled for later or waiting for a retry become due now. A durable task that is in a sleep "
        "or another wait goes on waiting, unless the wait has been removed from its code."
    ),
)
COPY = TaskAction(
    name="copy",
    label=_("Retry as new tasks"),
    permission="revive_task",
    change="copy",
    answers={
        "copied": (
            ngettext_lazy("%(count)s task enqueued again", "%(count)s tasks enqueued again", "count"),
            "Enqueued again.",
        )
    },
    refused=ngettext_lazy(
        "%(count)s was neither dead nor canceled, or was already copied",
        "%(count)s were neither dead nor canceled, or were already copied",
        "count",
    ),
    explanation=_(
        "Each task is enqueued again as a new task, which starts from the beginning: all of its steps run again, and "
        "an email goes to all of its recipients again. The original keeps its messages and its idempotency key. A task "
        "is copied only once, even if you repeat this action."
    ),
    label_of_one=_("Retry as a new task"),
)
CHANGE_PRIORITY = TaskAction(
    name="change_priority",
    label=_("Change priority"),
    permission="move_task",
    change="change_priority",
    answers={
        "moved": (
            ngettext_lazy("%(count)s task has the new priority", "%(count)s tasks have the new priority", "count"),
            "Priority changed to %s.",
        )
    },
    refused=ngettext_lazy(
        "%(count)s was not pending, or already had this priority",
        "%(count)s were not pending, or already had this priority",
        "count",
    ),
    explanation=_("Pending and held tasks get the new priority. Tasks with a higher priority run first."),
    argument="priority",
    label_of_one=_("Change priority…"),
)
CHANGE_QUEUE = TaskAction(
    name="change_queue",
    label=_("Change queue"),
    permission="move_task",
    change="change_queue",
    answers={"moved": (ngettext_lazy("%(count)s task moved", "%(count)s tasks moved", "count"), "Moved to queue %s.")},
    refused=ngettext_lazy(
        "%(count)s was not pending, was already in this queue, or is not allowed in it",
        "%(count)s were not pending, were already in this queue, or are not allowed in it",
        "count",
    ),
    explanation=_("Pending and held tasks are moved to the new queue, if their backend in TASKS allows that queue."),
    argument="queue",
    label_of_one=_("Change queue…"),
)
SNOOZE = TaskAction(
    name="snooze",
    label=_("Snooze"),
    permission="snooze_task",
    change="snooze",
    answers={
        "snoozed": (ngettext_lazy("%(count)s task snoozed", "%(count)s tasks snoozed", "count"), "Snoozed for %s s.")
    },
    refused=ngettext_lazy(
        "%(count)s was not pending, or was already scheduled for a later time",
        "%(count)s were not pending, or were already scheduled for a later time",
        "count",
    ),
    explanation=_(
        "Pending and held tasks will wait at least this long. Tasks already scheduled for a later time are unaffected."
        " A message or the end of a called task still wakes a durable task."
    ),
    argument="seconds",
    label_of_one=_("Snooze…"),
)
DELETE = TaskAction(
    name="delete_finished",
    label=_("Delete finished"),
    permission="delete_task",
    change="delete",
    answers={
        "deleted": (ngettext_lazy("%(count)s task deleted", "%(count)s tasks deleted", "count"), "Deleted."),
        "discarded": (
            ngettext_lazy(
                "%(count)s task given up but not deleted, because other tasks depend on it",
                "%(count)s tasks given up but not deleted, because other tasks depend on them",
                "count",
            ),
            "Given up, and kept for other tasks.",
        ),
    },
    refused=ngettext_lazy(
        "%(count)s had not finished or is still needed by other tasks",
        "%(count)s had not finished or are still needed by other tasks",
        "count",
    ),
    explanation=_(
        "Completed, dead and canceled tasks and their attempts are deleted permanently. Their idempotency keys can be "
        "used again."
    ),
    label_of_one=_("Delete…"),
)
VERBS = {verb.name: verb for verb in (RETRY, COPY, CANCEL, RUN_NOW, SNOOZE, CHANGE_PRIORITY, CHANGE_QUEUE, DELETE)}

CONTINUE = RETRY._replace(
    name="continue",
    label=_("Continue with the new code"),
    answers={"revived": (RETRY.answers["revived"][0], "Continued with the new code.")},
    explanation=_(
        "The code no longer follows the stored steps, so a plain retry would stop again. If you continue, stored steps "
        "are not repeated, and every other step runs, including one that was only renamed."
    ),
)
RETRY_FROM = RETRY._replace(
    name="retry_from",
    label=_("Retry from here…"),
    change="retry_from",
    answers={"revived": (RETRY.answers["revived"][0], "Retried from the step “%s”.")},
    explanation=_(
        "The failure is forgotten, and the task runs again. A failed step is repeated, and a wait begins again. A call "
        "waits for the same tasks as before, so retry those first."
    ),
    argument="step",
)
SKIP_SLEEP = TaskAction(
    name="skip_sleep",
    label=_("Skip sleep…"),
    permission="run_task_now",
    change="skip_sleep",
    answers={
        "skipped": (
            ngettext_lazy("%(count)s sleep skipped", "%(count)s sleeps skipped", "count"),
            "Skipped the sleep “%s”.",
        )
    },
    refused=ngettext_lazy("%(count)s task was not in this sleep", "%(count)s tasks were not in this sleep", "count"),
    explanation=_("The sleep ends now, and the task continues with its next step."),
    argument="step",
)
#: The actions on a task's page. The list offers only `VERBS`.
BUTTONS = VERBS | {verb.name: verb for verb in (CONTINUE, RETRY_FROM, SKIP_SLEEP)}


def applicability(task: Any) -> Iterator[tuple[TaskAction, bool]]:
    """Yield each action, together with whether the action applies to the task in its current state."""
    is_queued, is_running = task.state in QUEUED, task.state == State.RUNNING
    can_retry = task.state in REVIVABLE and not task.is_unneeded
    yield RETRY, can_retry
    yield RUN_NOW, is_queued and task.run_at > task.now
    yield CANCEL, is_queued or (is_running and not task.cancel_requested_at)
    yield COPY, can_retry
    yield SNOOZE, is_queued
    yield CHANGE_PRIORITY, is_queued
    yield CHANGE_QUEUE, is_queued
    yield DELETE, task.state in FINAL


class RequestedChange(NamedTuple):
    """An action requested by a user, together with the action's arguments and the reason that the user entered."""

    verb: TaskAction
    #: The arguments of `operations.change`.
    arguments: Mapping[str, Any] = MappingProxyType({})
    reason: str = ""
    #: True if the user was not warned that a retry does work again.
    is_unwarned: bool = False


def apply_change(requested_change: RequestedChange, alias: str, ids: Sequence[UUID]) -> tuple[Result, ChangeResult]:
    """Apply a change to the given tasks. Call this in a transaction, and roll it back after an exception.

    Raises:
        ValueError: an argument is invalid.
        UnexpectedRepeat: someone else has started the same work.
    """
    verb, arguments = requested_change.verb, requested_change.arguments
    deleted = Task.objects.using(alias).filter(id__in=ids if verb is DELETE else ())
    functions = dict(deleted.values_list("id", "function"))
    waits = current_waits(sql.on(alias), ids) if verb is RUN_NOW else {}
    tally = operations.change(verb.change, ids, database=alias, skip_doomed=True, **arguments)
    for id_ in tally.changed.pop(MADE_DUE, ()):
        goes_on_waiting = id_ in waits and waits[id_].record.state == StepState.OPEN
        tally.changed.setdefault("woken" if goes_on_waiting else MADE_DUE, []).append(id_)
    if requested_change.is_unwarned:
        retried = [id_ for id_ in tally.changed.get("revived", ()) if id_ not in tally.parts]
        refuse_repeats(alias, [*retried, *tally.copies], {*tally.copies.values()})
    counts = bulk.count_outcomes(tally)
    summary = format_summary(verb, counts, arguments.get("spread", {}).get("seconds", 0))
    is_complete = counts.keys().isdisjoint((bulk.REFUSED, *_SKIPPED, "woken"))
    return Result(summary, [*log_entries(requested_change, alias, tally, functions)], is_complete), tally


def log_entries(
    requested_change: RequestedChange, alias: str, tally: ChangeResult, gone: Mapping[UUID, str] = MappingProxyType({})
) -> Iterator[audit.Entry]:
    """Yield an entry for each task that was changed, except for the parts of a job.

    Args:
        gone: maps the ids of deleted tasks to their function paths, where these are known.
    """
    changed = {result: [id_ for id_ in ids if id_ not in tally.parts] for result, ids in tally.changed.items()}
    changed[_SUBTASKS] = [*tally.answers.keys() - chain.from_iterable(changed.values())]
    for result, ids in changed.items():
        rows = Task.objects.using(alias).filter(id__in=ids).values_list("id", "function")
        functions, flag = (gone, DELETION) if result == "deleted" else (dict(rows), CHANGE)
        for id_ in sorted(ids):
            task = Task(id=id_, function=functions.get(id_, ""))
            yield audit.entry_for(task, log_message(requested_change, result), flag)


def log_message(requested_change: RequestedChange, answer: str) -> str:
    """Return the admin log message for a changed task. `answer` is a key of `TaskAction.answers`."""
    verb = requested_change.verb
    text = _SUBTASK_MESSAGES[verb.is_retry] if answer == _SUBTASKS else verb.answers[answer][1]
    if verb.argument:
        text %= visible(display_name(str(requested_change.arguments[verb.argument])))
    if plan := requested_change.arguments.get("spread"):
        text += f" Spread over {override('en')(format_duration)(plan['seconds'])}."
    return f"{text} {visible(requested_change.reason)}" if requested_change.reason else text


def format_summary(verb: TaskAction, counts: Mapping[str, int], spread: float = 0.0) -> str:
    """Summarize the result of an action in one sentence, such as "12 tasks canceled, 3 had already finished"."""
    templates = {result: template for result, (template, _log_message) in verb.answers.items()}
    templates |= {result: _SPREAD for result in ("revived", MADE_DUE) if spread and result in templates}
    changed = {result: text for result, text in templates.items() if counts.get(result)} or templates
    return summarize({**changed, bulk.REFUSED: verb.refused, **_SKIPPED}, counts, time=format_duration(spread))


def changed_meanwhile_message() -> str:
    return str(_("Nothing was changed. The task is neither dead nor canceled, or has been retried in the meantime."))


def confirmation_question(verb: TaskAction, count: int, shown: str = "") -> str:
    """Return the question to show on the confirmation page.

    Args:
        shown: the count as text, such as "about 50,000".
    """
    questions = {
        "cancel": ngettext("Cancel %(count)s task?", "Cancel %(count)s tasks?", count),
        "retry": ngettext("Retry %(count)s task?", "Retry %(count)s tasks?", count),
        "continue": ngettext(
            "Continue %(count)s task with the new code?", "Continue %(count)s tasks with the new code?", count
        ),
        "copy": ngettext("Retry %(count)s task as a new one?", "Retry %(count)s tasks as new ones?", count),
        "run_now": ngettext("Run %(count)s task now?", "Run %(count)s tasks now?", count),
        "snooze": ngettext("Snooze %(count)s task?", "Snooze %(count)s tasks?", count),
        "change_priority": ngettext(
            "Change the priority of %(count)s task?", "Change the priority of %(count)s tasks?", count
        ),
        "change_queue": ngettext(
            "Move %(count)s task to another queue?", "Move %(count)s tasks to another queue?", count
        ),
        "delete_finished": ngettext(
            "Delete %(count)s task, if it has finished?", "Delete %(count)s tasks, if they have finished?", count
        ),
    }
    return questions[verb.name] % {"count": shown or format_number(count)}
