"""Alerts: each problem is one incident, and each error one report, whichever workers check and however they die."""

from itertools import pairwise

from django_dhara.signals import attention_changed, task_failing
from tests.chaos.mixed import catalog
from tests.chaos.mixed.catalog import occurrence, rule
from tests.chaos.mixed.evidence import grouped
from tests.chaos.mixed.records import event


def record(began, ended, database, **kwargs):
    for incident in (*began, *ended):
        ended_at = incident.ended_at and incident.ended_at.timestamp()
        event("alert", key=f"{database} {incident.key}", began_at=incident.began_at.timestamp(), ended_at=ended_at)


def record_report(task_result, error, **kwargs):
    key = f"{task_result.backend} {task_result.task.module_path} {error.fingerprint}"
    event("report", key=key, error=error.class_path)


if catalog.IS_IN_A_RUN:
    task_failing.connect(record_report)
    attention_changed.connect(record)


@rule("alert")
def alerts_and_all_clears_alternate(e):
    """A message may be repeated, and the last ones may still be waiting for the lease of a killed worker."""
    for key, records in grouped(e.of("alert"), lambda each: each["key"]).items():
        incidents = grouped(records, lambda each: each["began_at"])
        ends = {began_at: {each["ended_at"] for each in group} for began_at, group in sorted(incidents.items())}
        if any(None not in times or len(times) > 2 for times in ends.values()):
            yield f"{key} has an all-clear without an alert, or two different ones", *records
        elif any(not any(time and time <= later for time in ends[earlier]) for earlier, later in pairwise(ends)):
            yield f"{key} was announced again before it had ended", *records


@occurrence("alerts", 1)
def alerts(e):
    return len(e.of("alert"))


@rule("report")
def an_error_is_reported_at_most_once_a_minute(e):
    """One more is allowed, because a frozen worker sends its report late, and a failover can lose a turn."""
    for key, records in grouped(e.of("report"), lambda each: each["key"]).items():
        times = [each["t"] for each in records]
        if len(records) > 2 + (max(times) - min(times)) // 60:
            yield f"{key} was reported {len(records)} times", *records
        elif records[0]["error"].endswith((".Retry", ".MessageDeferred")):
            yield f"{key} was reported, although its retry was deliberate", *records


@occurrence("reports", 1)
def reports(e):
    return len(e.of("report"))
