"""W33: each feature through each interface, beside the plainest code that does similar work."""

from __future__ import annotations

from typing import ClassVar, NamedTuple

from benchmarks.contender import Contender
from benchmarks.targets import Target
from benchmarks.trial import Lane, OnProgress
from benchmarks.workloads.workload import US, Metric, Outcome, Scale, Workload


class Case(NamedTuple):
    """A function of `survey/calls.py` or `pages.py`, one of `floors.py`, and the number of items."""

    call: str
    floor: str
    small: int
    large: int


CASES = {
    "enqueue_many with keys": Case("calls:enqueue_keyed", "bulk", 10, 5000),
    "enqueue_many with a hook": Case("calls:enqueue_hooked", "bulk", 10, 5000),
    "enqueue_many with delays": Case("calls:enqueue_delayed", "bulk", 10, 5000),
    "enqueue_many with instances": Case("calls:enqueue_instances", "bulk", 10, 5000),
    "enqueue_many with all four": Case("calls:enqueue_with_everything", "bulk", 10, 5000),
    "enqueue_many with Unique": Case("calls:enqueue_unique", "bulk", 10, 5000),
    "enqueue_many with a limit": Case("calls:enqueue_limited", "bulk", 10, 5000),
    "enqueue_many of duplicates": Case("calls:enqueue_duplicates", "read", 10, 2000),
    "enqueue with a list of dicts": Case("calls:enqueue_dicts", "store_lines", 10, 3000),
    "enqueue with dataclasses": Case("calls:enqueue_dataclasses", "store_lines", 10, 3000),
    "refusing too many lists": Case("calls:refuse_lists", "dump_lists", 200_000, 400_000),
    "chain": Case("calls:make_chain", "bulk", 5, 500),
    "batch": Case("calls:make_batch", "bulk", 5, 2000),
    "publish": Case("calls:publish_events", "single", 5, 200),
    "collect": Case("calls:collect_values", "single", 5, 200),
    "send": Case("calls:send_messages", "single", 5, 200),
    "send_mass_mail": Case("calls:send_mails", "build_mails", 5, 500),
    "schedules.set": Case("calls:set_schedules", "single", 5, 200),
    "limits.set": Case("calls:set_limits", "single", 5, 200),
    "get_result": Case("calls:get_results", "read_each", 5, 200),
    "wait": Case("calls:wait_for_results", "read_each", 5, 200),
    "cancel": Case("calls:cancel_tasks", "update", 5, 2000),
    "revive": Case("calls:revive_tasks", "update", 5, 200),
    "cancel of a batch": Case("calls:cancel_batch", "update", 5, 2000),
    "revive of a batch": Case("calls:revive_batch", "update", 5, 2000),
    "run_now": Case("calls:run_tasks_now", "update_each", 5, 200),
    "Flow.counts": Case("calls:count_flow", "read", 5, 2000),
    "Flow.cancel": Case("calls:cancel_flow", "update", 5, 2000),
    "Flow.revive": Case("calls:revive_flow", "update", 5, 2000),
    "run_all": Case("calls:run_tasks", "update_each", 5, 500),
    "steps": Case("calls:run_steps", "single", 10, 1000),
    "steps with sleeps": Case("calls:run_sleeps", "single", 10, 1000),
    "assert_enqueued": Case("calls:assert_task", "read", 5, 2000),
    "Celery: delay": Case("calls:celery_delay", "single", 5, 200),
    "Celery: group": Case("calls:celery_group", "bulk", 5, 1000),
    "Celery: chord": Case("calls:celery_chord", "bulk", 5, 1000),
    "Celery: chain": Case("calls:celery_chain", "bulk", 5, 200),
    "Celery: GroupResult.get": Case("calls:celery_get", "read", 5, 300),
    "dhara_prune": Case("calls:prune", "update", 5, 5000),
    "dhara_stats": Case("calls:show_stats", "count_states", 5, 5000),
    "check": Case("calls:check_site", "check_plain_site", 1, 1),
    "API: enqueue dataclasses": Case("pages:post_dataclasses", "post_lines", 10, 3000),
    "API: enqueue in bulk": Case("pages:post_tasks", "post_rows", 5, 1000),
    "API: list tasks": Case("pages:get_tasks", "get_rows", 5, 200),
    "API: list steps": Case("pages:get_steps", "get_rows", 5, 200),
    "API: list schedules": Case("pages:get_schedules", "get_rows", 5, 200),
    "API: list queues": Case("pages:get_queues", "get_rows", 5, 200),
    "API: cancel in bulk": Case("pages:post_cancel", "update", 5, 2000),
    "API: retry in bulk": Case("pages:post_retry", "update", 5, 2000),
    "admin: tasks": Case("pages:show_tasks", "show_list", 5, 100),
    "admin: a task with steps": Case("pages:show_steps", "show_list", 5, 100),
    "admin: a task in a batch": Case("pages:show_batch", "show_list", 5, 100),
    "admin: schedules": Case("pages:show_schedules", "show_list", 5, 100),
    "admin: queues": Case("pages:show_queues", "show_list", 5, 100),
    "admin: limits": Case("pages:show_limits", "show_list", 5, 100),
    "admin: cancel selected": Case("pages:cancel_selected", "change_selected", 5, 500),
    "admin: retry selected": Case("pages:retry_selected", "change_selected", 5, 500),
}
#: How many times its floor a call may cost with the large input.
_BOUNDS = {
    **{f"enqueue_many with {what}": 2.5 for what in ("keys", "a hook", "delays", "instances")},
    "get_result": 3.0,
    "wait": 5.0,
    "API: enqueue dataclasses": 10.0,
    "check": 1.6,
}
_PREPARATION = (
    ("setup",),
    "CREATE EXTENSION pg_stat_statements",
    "CREATE TABLE bench_figure (name text, value float8); CREATE TABLE bench_document (body jsonb)",
    ("fill", "noop", 20_000),
    "UPDATE dhara_task SET state = 'COMPLETED', lease = 1, started_at = now(), finished_at = now(), result = 'null'",
    "VACUUM ANALYZE",
)


class W33(Workload):
    name = "W33"
    title = "Each feature beside its floor"
    measures = (
        "One process makes each call with a small and a large number of items, beside 20,000 finished tasks. The "
        "*floor* is the plainest code that does similar work, such as one UPDATE of the same rows, a plain "
        "`enqueue_many()`, or a plain Django view. A call and its floor take turns. The figures are the median CPU "
        "time of Python and the server together. Pages are requested without a network. JIT is on."
    )
    prediction = "No call costs more for each item with the large input, except for steps with sleeps, which replay."
    predicted: ClassVar[dict[str, float]] = {}
    metrics = (
        Metric("small_items", "small: items"),
        Metric("small", "ms", 1),
        Metric("small_ratio", "x floor", 1),
        Metric("small_statements", "statements"),
        Metric("large_items", "large: items"),
        Metric("large", "ms", 1),
        Metric("large_ratio", "x floor", 1),
        Metric("large_statements", "statements"),
    )
    primary = "large"
    targets = tuple(Target(row, "large_ratio", bound, at_most=True, says=row) for row, bound in _BOUNDS.items())
    paired = ("large",)

    def parts(self, scale: Scale) -> tuple[str, ...]:
        return tuple(CASES)

    def takes(self, contender: Contender, part: str) -> bool:
        return contender.name == US

    def row(self, contender: Contender, part: str) -> str:
        return part

    def measure(self, lane: Lane, part: str, scale: Scale, on_progress: OnProgress) -> Outcome:
        case = CASES[part]
        with lane.trial(self.name, lane.further_template("survey", _PREPARATION, self.name)) as trial:
            trial.run("survey", case.call, case.floor, case.small, case.small if scale.quick else case.large)
            return Outcome(dict(trial.query("SELECT name, value FROM bench_figure")))
