"""The catalog of problems: one record for each kind that the overview lists and that alerts announce.

To add a kind, add its record here, and a check that creates its items to `problems/`. If the doctor should
report it too, give it an id in `doctor/overview.py`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import KW_ONLY, dataclass, replace
from datetime import datetime
from typing import TYPE_CHECKING, Any, NamedTuple

from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy, ngettext_lazy

from django_dhara.stats import breakers, endings, throttled
from django_dhara.stats.attention_items import CRITICAL, MAX_LISTED, AttentionItem, Level
from django_dhara.stats.current import RECENTLY_LOST
from django_dhara.telemetry.task_warnings import describe_kind

if TYPE_CHECKING:
    from django_stubs_ext import StrOrPromise

#: Names of sections in `Overview.slow`. They appear in log lines, and in the JSON of `dhara_stats`.
STATUS_COUNTS_SECTION = "standing"
RECENT_HISTORY_SECTION = "lately"


class Page(NamedTuple):
    """The page of the admin that deals with a problem."""

    view: str
    title: StrOrPromise
    #: Returns the query parameters for an item. Empty ones are left out.
    filters: Callable[[AttentionItem], dict[str, str]] = lambda item: {}


_MORE_PROBLEMS = ngettext_lazy("%s more problem is not listed.", "%s more problems are not listed.")
#: All kinds of problems, by id.
TYPES: dict[str, ProblemType] = {}


@dataclass(frozen=True, slots=True)
class ProblemType:
    """A kind of problem. Creating one adds it to `TYPES`."""

    #: The `kind` of its items and incidents, which programs rely on.
    id: str
    #: The level of its items, unless their check decides on another.
    level: Level
    page: Page | None
    _: KW_ONLY
    #: The sections of the overview that it is found in. While one takes too long to read, it does not end.
    needs: tuple[str, ...]
    describe_end: Callable[[endings.Ended], str]
    #: What to do, unless its sentence says that.
    remedy: StrOrPromise = ""
    #: The message that counts the items for which the overview has no room. Format it with their number.
    more: StrOrPromise = _MORE_PROBLEMS
    #: The id of the kind whose incident it continues, instead of beginning a new one.
    continues: str = ""
    #: The ids of the wider problems in whose favor the overview leaves it out.
    hidden_by: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        TYPES[self.id] = self

    def item(self, sentence: str, since: datetime | None, *, level: Level | None = None, **rest: Any) -> AttentionItem:
        return AttentionItem(self.id, level or self.level, sentence, since, **rest)


def truncate_items(items: list[AttentionItem]) -> Iterator[AttentionItem]:
    """Yield the first `MAX_LISTED` items, followed by one item that reports how many were left out."""
    yield from items[:MAX_LISTED]
    if (count := len(items) - MAX_LISTED) > 0:
        first_omitted = items[MAX_LISTED]
        sentence = TYPES[first_omitted.kind].more % count
        yield replace(first_omitted, sentence=sentence, queue="", function="", subject="", search="", number=count)


_WORKERS = Page("worker_changelist", gettext_lazy("Workers"))
_LIMITS = Page("limit_changelist", gettext_lazy("Limits"), lambda item: {"q": item.subject})
_SCHEDULES = Page("schedule_changelist", gettext_lazy("Schedules"), lambda item: {"q": item.function})
_DEAD_TASKS = gettext_lazy("Dead tasks")
_CHECK_HOST = gettext_lazy("Check its host and its log.")
_CHECK_QUEUES = gettext_lazy("Check the workers' --queues and --exclude-queues.")
_RESUME = gettext_lazy("Resume it if the pause is no longer needed.")


def _tasks(title: StrOrPromise, term: str, *, default: str = "") -> Page:
    """Return the list of an item's tasks. `default` stands in for the search of an item that has none."""

    def filters(item: AttentionItem) -> dict[str, str]:
        search = f"{term} {item.search or default}".strip()
        return {"q": search, "queue": item.queue, "function": item.function, "backend": item.backend}

    return Page("task_changelist", title, filters)


# ------------------------------------------------------------------------------------------------------------ workers

_MORE_BACKENDS = ngettext_lazy("%s more backend has no worker.", "%s more backends have no worker.")
NO_WORKERS = ProblemType(
    "no_workers", CRITICAL, _WORKERS, needs=("waiting", "workers"),
    remedy=gettext_lazy("Start workers. Their log says why they stopped."),
    describe_end=endings.describe_backend, more=_MORE_BACKENDS,
)  # fmt: skip
NOT_RESCUED = ProblemType(
    "not_rescued", CRITICAL, _WORKERS, needs=("leases",),
    remedy=gettext_lazy("Start a worker without --no-reap."),
    describe_end=lambda ended: _("No task is waiting to be rescued now."), more=_MORE_BACKENDS,
)  # fmt: skip
UNHEALTHY = ProblemType(
    "unhealthy", CRITICAL, _WORKERS, needs=("workers",),
    remedy=gettext_lazy("The reason is in the worker's log."),
    describe_end=lambda ended: _("No worker is unhealthy now. Live workers: %s.") % len(ended.alive),
)  # fmt: skip
COPY = ProblemType("copy", CRITICAL, None, needs=("origin",), describe_end=lambda ended: _("The copy was adopted."))
LATE = ProblemType(
    "late", "warning", Page(_WORKERS.view, gettext_lazy("Late workers"), lambda item: {"status": "late"}),
    needs=("workers",), remedy=_CHECK_HOST, describe_end=endings.describe_worker,
)  # fmt: skip
LOST = ProblemType(
    "lost", "warning", Page(_WORKERS.view, gettext_lazy("Lost workers"), lambda item: {"status": RECENTLY_LOST}),
    needs=("workers",), remedy=_CHECK_HOST, describe_end=endings.describe_worker, continues="late",
)  # fmt: skip

# ------------------------------------------------------------------------------------------------------------- queues

_MORE_QUEUES = ngettext_lazy("%s more queue needs attention.", "%s more queues need attention.")
BEHIND = ProblemType(
    "behind", CRITICAL, _tasks(gettext_lazy("Ready tasks"), "is:ready"),
    needs=("waiting", "workers"), remedy=gettext_lazy("Add workers, or look for slow functions on the queue's page."),
    describe_end=endings.describe_queue, more=_MORE_QUEUES, hidden_by=("no_workers",),
)  # fmt: skip
FUNCTION_MISSING = replace(
    BEHIND, id="function_missing", continues="behind",
    remedy=gettext_lazy("Deploy the function, add its old path to @task(aliases=[...]), or cancel its tasks."),
)  # fmt: skip
UNSERVED = ProblemType(
    "unserved", CRITICAL, _WORKERS, needs=("waiting", "workers"), remedy=_CHECK_QUEUES,
    describe_end=endings.describe_queue, more=_MORE_QUEUES, continues="behind", hidden_by=("no_workers",),
)  # fmt: skip
COLLECTED_OVERDUE = ProblemType(
    "collected_overdue", CRITICAL, _WORKERS, needs=("waiting", "workers"),
    remedy=gettext_lazy("Start a worker, or read the log of the running ones."),
    describe_end=lambda ended: _("No collected value of queue %s is overdue now.") % ended.name,
    more=_MORE_QUEUES, hidden_by=("no_workers",),
)  # fmt: skip
PAUSED = ProblemType(
    "paused", "warning", Page("queue_changelist", gettext_lazy("Queues"), lambda item: {"status": "paused"}),
    needs=("waiting",), remedy=_RESUME,
    describe_end=lambda ended: _("Queue %s was resumed.") % ended.name, more=_MORE_QUEUES,
)  # fmt: skip

# ------------------------------------------------------------------------------------------------ functions and tasks

_MORE_FUNCTIONS = ngettext_lazy("%s more function is failing.", "%s more functions are failing.")
_READ_ERRORS = gettext_lazy("Read the errors of its tasks.")
FAILING = ProblemType(
    "failing", "warning", _tasks(gettext_lazy("Tasks of these runs"), "", default="error:any"),
    needs=("past", RECENT_HISTORY_SECTION, "errors"), remedy=_READ_ERRORS,
    describe_end=endings.describe_function, more=_MORE_FUNCTIONS,
)  # fmt: skip
KEEPS_FAILING = ProblemType(
    "keeps_failing", "warning", _tasks(gettext_lazy("Failed tasks"), "is:failing"),
    needs=("lasting",), remedy=_READ_ERRORS, describe_end=endings.describe_lasting_failures, continues="failing",
)  # fmt: skip
DEAD = ProblemType(
    "dead", "warning", _tasks(_DEAD_TASKS, "is:dead_letter"), needs=("died",),
    remedy=gettext_lazy("Fix the cause, and retry them."), describe_end=endings.describe_dead,
)  # fmt: skip
WARNED = ProblemType(
    "warned", "warning", _tasks(gettext_lazy("Tasks with warnings"), "", default="warning:any"), needs=("warnings",),
    remedy=gettext_lazy("Read the warnings, and check the work of these tasks."),
    describe_end=lambda ended: _("No task of %(function)s has this warning from the last hour: %(title)s.")
    % {"function": ended.name, "title": describe_kind(ended.subject)},
)  # fmt: skip
SUSPECTS = ProblemType(
    "suspects", "notice", _tasks(gettext_lazy("Suspect tasks"), "is:suspect"),
    needs=(STATUS_COUNTS_SECTION,), remedy=gettext_lazy("Investigate any task that is listed repeatedly."),
    describe_end=lambda ended: _("No pending task is suspected of killing a worker now."),
)  # fmt: skip
RETRIES = ProblemType(
    "retries", "notice", _tasks(gettext_lazy("Retrying tasks"), "state:retrying"),
    needs=("waiting",), remedy=gettext_lazy("Read their errors if they keep failing."),
    describe_end=lambda ended: _("No task is retrying now."),
)  # fmt: skip

# --------------------------------------------------------------------------------------------------------- held tasks

_MORE_HELD = ngettext_lazy("Tasks are held for %s more reason.", "Tasks are held for %s more reasons.")
_HELD = ("waiting", "limits")
HELD_UNSERVED = ProblemType(
    "held_unserved", CRITICAL, _WORKERS, needs=(*_HELD, "workers"), remedy=_CHECK_QUEUES,
    describe_end=endings.describe_queue, more=_MORE_HELD,
)  # fmt: skip
LIMIT_UNKNOWN = ProblemType(
    "limit_unknown", "warning", _WORKERS, needs=_HELD,
    describe_end=endings.describe_held, more=_MORE_HELD, hidden_by=("held_unserved",),
)  # fmt: skip
LINE_BEHIND = ProblemType(
    "line_behind", "warning", _LIMITS, needs=_HELD,
    describe_end=endings.describe_held, more=_MORE_HELD,
    hidden_by=("held_unserved", "limit_unknown", "throttled"),
)  # fmt: skip
THROTTLED = ProblemType(
    "throttled", "warning", _LIMITS, needs=_HELD, describe_end=throttled.describe_end, more=_MORE_HELD,
    remedy=gettext_lazy("Check the quota and status of the service that it calls, and lower its rate if necessary."),
)  # fmt: skip
BREAKER_OPEN = ProblemType(
    "breaker_open", CRITICAL, _LIMITS, needs=_HELD, describe_end=breakers.describe_end, more=_MORE_HELD,
    remedy=gettext_lazy("Check the service. The tasks resume by themselves once a probe succeeds."),
)  # fmt: skip
BREAKER_FLAPPING = replace(BREAKER_OPEN, id="breaker_flapping", continues="breaker_open")
KEYS_OPEN = replace(BREAKER_OPEN, id="keys_open", level="notice")
KEYS_FAILING = replace(
    BREAKER_OPEN, id="keys_failing", continues="keys_open",
    remedy=gettext_lazy("The fault is probably on your side. Check your network, credentials and latest deployment."),
)  # fmt: skip
LIMIT_PAUSED = ProblemType(
    "limit_paused", "notice", _LIMITS, needs=_HELD, remedy=_RESUME,
    describe_end=lambda ended: _("%s is no longer paused.") % ended.name, more=_MORE_HELD,
)  # fmt: skip
PAUSE_FORGOTTEN = replace(LIMIT_PAUSED, id="pause_forgotten", level="warning", continues="limit_paused")
KEYS_PAUSED = ProblemType(
    "keys_paused", "notice", _LIMITS, needs=_HELD, remedy=_RESUME,
    describe_end=lambda ended: _("No key of %s is paused now.") % ended.name, more=_MORE_HELD,
    hidden_by=("limit_paused", "pause_forgotten"),
)  # fmt: skip
# A task that has died of an expected error blocks its flow too, but it is not on the page of dead letters.
UPSTREAM_DEAD = ProblemType(
    "upstream_dead", "warning", _tasks(_DEAD_TASKS, "state:dead"), needs=_HELD,
    describe_end=lambda ended: _("Dead tasks of %s no longer block any flow.") % ended.name, more=_MORE_HELD,
)  # fmt: skip

# ----------------------------------------------------------------------------------------------- schedules and topics

_MORE_SCHEDULES = ngettext_lazy(
    "%s more function has schedules that need attention.", "%s more functions have schedules that need attention."
)
SCHEDULE_LATE = ProblemType(
    "schedule_late", CRITICAL, _SCHEDULES, needs=("schedules", "workers"),
    describe_end=endings.describe_schedules, more=_MORE_SCHEDULES,
)  # fmt: skip
SCHEDULE_SKIPPING = replace(SCHEDULE_LATE, id="schedule_skipping", level="warning", needs=("schedules",))
SCHEDULE_DEAD = replace(
    SCHEDULE_SKIPPING, id="schedule_dead", page=Page("task_dead", _DEAD_TASKS, lambda item: {"function": item.function})
)
SCHEDULE_MISSED = replace(SCHEDULE_SKIPPING, id="schedule_missed")
UNHEARD = ProblemType(
    "unheard", "notice", Page("event_changelist", gettext_lazy("Events"), lambda item: {"q": item.subject}),
    needs=("schedules",),
    describe_end=lambda ended: _("Topic %s no longer gets events that have no subscriber.") % ended.name,
    more=ngettext_lazy("%s more topic has no subscriber.", "%s more topics have no subscriber."),
)  # fmt: skip

# ------------------------------------------------------------------------------------------------------- the database

SNAPSHOT = ProblemType(
    "snapshot", "warning", None, needs=("holders",),
    remedy=gettext_lazy("End the transaction, or drop the replication slot if it is not needed."),
    describe_end=lambda ended: _("The old snapshot was released (%s).") % ended.name,
    more=ngettext_lazy("%s more old snapshot is being held.", "%s more old snapshots are being held."),
)  # fmt: skip
