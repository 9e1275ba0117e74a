"""Describes the problems of schedules and topics."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from typing import Any

from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_dhara.humanize import format_number, isolate_name
from django_dhara.stats import catalog, schedules
from django_dhara.stats.attention_items import AttentionItem
from django_dhara.stats.problems.facts import Facts


def check_schedules(facts: Facts) -> Iterator[AttentionItem]:
    served_backends = facts.served_backends
    for problem in facts.schedule_overview.troubled if facts.schedule_overview else ():
        if problem.reason != "late" or facts.workers is not None:
            yield schedule_problem_item(problem, served_backends)


def schedule_problem_item(seen: schedules.ScheduleProblem, served: Collection[str]) -> AttentionItem:
    """Build the attention item for a schedule problem.

    Args:
        served: the backends that have a worker.
    """
    reason = "no_row" if seen.lacks_row else seen.reason
    cause = schedules.diagnose_late_schedule(seen, served) if seen.reason == "late" else reason
    message = f"{_SCHEDULE_MESSAGES[reason](seen.number)} {_REMEDIES[cause]()}" % {
        "name": isolate_name(seen.name),
        "function": isolate_name(seen.function),
        "number": format_number(seen.number),
        "skipped": format_number(seen.skipped),
    }
    problem_type = catalog.SCHEDULE_SKIPPING if seen.lacks_row else catalog.TYPES[f"schedule_{seen.reason}"]
    fields: dict[str, Any] = {"backend": seen.backend, "function": seen.function, "number": seen.number}
    fields |= {"cause": cause, "details": {"name": seen.name, "skipped": seen.skipped}}
    return problem_type.item(message, seen.since, subject=reason if seen.lacks_row else "", **fields)


_SCHEDULE_MESSAGES: dict[str, Callable[[int], str]] = {
    "late": lambda number: ngettext(
        "Schedule %(name)s is late.",
        "%(number)s schedules of %(function)s are late, such as %(name)s.",
        number,
    ),
    "skipping": lambda number: ngettext(
        "Schedule %(name)s skipped %(skipped)s slots in a row, because its previous task has not finished.",
        "%(number)s schedules of %(function)s, such as %(name)s, skipped up to %(skipped)s slots in a "
        "row, because their previous tasks have not finished.",
        number,
    ),
    "dead": lambda number: ngettext(
        "The last tasks of schedule %(name)s are dead.",
        "The last tasks of %(number)s schedules of %(function)s, such as %(name)s, are dead.",
        number,
    ),
    "missed": lambda number: ngettext(
        "Schedule %(name)s missed a slot, because no worker started it in time.",
        "%(number)s schedules of %(function)s, such as %(name)s, missed slots, because no worker started them in time.",
        number,
    ),
    "no_row": lambda number: ngettext(
        "Schedule %(name)s starts no tasks, because an argument refers to a deleted row.",
        "%(number)s schedules of %(function)s, such as %(name)s, start no tasks, because their arguments refer to "
        "deleted rows.",
        number,
    ),
}


_REMEDIES: dict[str, Callable[[], str]] = {
    "no_worker": lambda: _("No worker is alive: start one."),
    "failed": lambda: _("A worker could not start it. The reason is in the worker's log."),
    "no_function": lambda: _("%(function)s does not exist in this code: deploy it, or remove the schedule."),
    "workers": lambda: _("Workers are running. Check their logs to see whether they have %(function)s."),
    "skipping": lambda: _("Check what the task is waiting for, or run the schedule less often."),
    "dead": lambda: _("Fix the cause, and retry them."),
    "missed": lambda: _("Run it manually if its work is still needed."),
    "no_row": lambda: _("Change the arguments, or delete the schedule."),
}


def check_unsubscribed_topics(facts: Facts) -> Iterator[AttentionItem]:
    for activity in facts.schedule_overview.unheard if facts.schedule_overview else ():
        message = _("Topic %(topic)s has no subscribers. Add one, or stop publishing to it.")
        yield catalog.UNHEARD.item(
            message % {"topic": isolate_name(activity.topic)},
            activity.published_at,
            backend=activity.backend,
            subject=activity.topic,
            details={"topic": activity.topic},
        )
