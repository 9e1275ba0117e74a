"""Finds the functions whose tasks fail, die or get warnings."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import NamedTuple

from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_dhara.humanize import format_capped_count, format_duration, format_number, isolate_name
from django_dhara.search.state_words import Pending
from django_dhara.search.times import format_moment
from django_dhara.stats import catalog, failures
from django_dhara.stats.aggregates import RANGES, Range
from django_dhara.stats.attention_items import AttentionItem, Level
from django_dhara.stats.current import (
    COUNT_LIMIT,
    DEPTH_LIMIT,
    count_not_due,
)
from django_dhara.stats.problems.facts import Facts
from django_dhara.stats.problems.phrases import describe_range, join_names
from django_dhara.stats.rules import FAILED_SHARE, failure_level
from django_dhara.stats.tally import Tally
from django_dhara.telemetry.task_warnings import describe_kind


class Failure(NamedTuple):
    """A function with many failed runs in a period."""

    function: str
    tally: Tally
    range: Range
    level: Level
    #: The function's runs in the last 5 minutes, or in the whole period if the recent ones could not be loaded.
    recent: Tally
    #: Whether the function has recovered, meaning that few or none of its recent runs failed.
    has_recovered: bool
    error_classes: list[str]


def find_failures(facts: Facts) -> Iterator[Failure]:
    """Yield the functions with many failed runs. If too few of those count, the level is only "notice"."""
    periods = [(past.range, past.functions) for past in (facts.recent_history, facts.past) if past]
    for function in dict.fromkeys(name for _range, tallies in periods for name in tallies):
        own = [
            (range_, failures.without_outages(tallies.get(function, Tally()), _sample(facts, function, range_))[0])
            for range_, tallies in periods
        ]
        if many := [(range_, tally) for range_, tally in own if failure_level(tally.failed, tally.completed)]:
            yield _judge_failures(facts, function, many, own[0])


def _sample(facts: Facts, function: str, range_: Range) -> list[failures.FailedRuns]:
    return [each for each in (facts.failed_runs or {}).get(function, ()) if each.is_recent or range_ != RANGES["5m"]]


def _judge_failures(
    facts: Facts, function: str, many: list[tuple[Range, Tally]], recent: tuple[Range, Tally]
) -> Failure:
    def sample(range_: Range) -> list[failures.FailedRuns]:
        return [each for each in _sample(facts, function, range_) if each.fate != "outage"]

    def count(range_: Range, tally: Tally) -> int:
        return failures.count_failed(tally, sample(range_))

    range_, tally = next((period for period in many if failure_level(count(*period), period[1].completed)), many[0])
    level: Level = failure_level(count(range_, tally), tally.completed) or "notice"
    failed = count(*recent)
    has_recovered = level == "notice" or failed < FAILED_SHARE * max(failed + recent[1].completed, 1)
    lasting = [each.error_class for each in facts.lasting or () if each.function == function]
    errors = [*dict.fromkeys(failures.main_errors(tally, sample(range_)) + lasting)]
    return Failure(function, tally, range_, level, recent[1], has_recovered, errors)


def check_current_failures(facts: Facts) -> Iterator[AttentionItem]:
    for failure in find_failures(facts):
        if not failure.has_recovered:
            message = _("%(function)s is failing: %(failed)s of %(runs)s runs (%(share)s) failed in %(range)s.")
            yield _failure_item(facts, failure, message, failure.level)


def check_past_failures(facts: Facts) -> Iterator[AttentionItem]:
    """Report functions that failed earlier in the period, unless they are listed for tasks that keep failing.

    If a function has succeeded recently, the item is only a notice. If not, it may still be broken, so it ranks higher.
    """
    lasting = {each.function for each in facts.lasting or ()}
    for failure in find_failures(facts):
        if failure.has_recovered and (_is_serious(failure) or failure.function not in lasting):
            message = _(
                "%(function)s failed in %(failed)s of %(runs)s runs (%(share)s) in %(range)s. "
                "Failed runs in the last 5 minutes: %(recent_failures)s."
            )
            if failure.level == "notice":
                message = _(
                    "%(function)s failed in %(failed)s of %(runs)s runs (%(share)s) in %(range)s, "
                    "but most of those tasks have recovered or have asked for a retry."
                )
            yield _failure_item(facts, failure, message, failure.level if _is_serious(failure) else "notice")


def _is_serious(failure: Failure) -> bool:
    return failure.level != "notice" and not (failure.has_recovered and failure.recent.completed)


def _failure_item(facts: Facts, failure: Failure, sentence: str, level: Level) -> AttentionItem:
    function, tally, recent = failure.function, failure.tally, failure.recent
    recent_counts = {"done": format_number(recent.failed), "of": format_number(recent.completed + recent.failed)}
    message = sentence % {
        "function": isolate_name(function),
        "failed": format_number(tally.failed),
        "runs": format_number(tally.completed + tally.failed),
        "share": f"{tally.failure_share:.0%}",
        "range": describe_range(failure.range),
        "recent_failures": _("%(done)s of %(of)s") % recent_counts,
    }
    item = catalog.FAILING.item(message, tally.failing_since, level=level, function=function, number=tally.failed)
    history = next(each for each in (facts.recent_history, facts.past) if each and each.range == failure.range)
    return _with_errors(replace(item, search=history.failed_search), failure.error_classes)


def check_lasting_failures(facts: Facts) -> Iterator[AttentionItem]:
    listed = {failure.function for failure in find_failures(facts) if _is_serious(failure)}
    for function in sorted({each.function for each in facts.lasting or ()} - listed):
        groups = [each for each in facts.lasting or () if each.function == function]
        number, attempts = sum(each.number for each in groups), min(each.failures for each in groups)
        message = ngettext(
            "%(number)s task of %(function)s keeps failing. Failed attempts: %(failures)s.",
            "%(number)s tasks of %(function)s keep failing. Failed attempts of each: %(failures)s or more.",
            number,
        ) % {
            "number": format_number(number) + "+" * any(each.is_capped for each in groups),
            "function": isolate_name(function),
            "failures": format_number(attempts),
        }
        item = catalog.KEEPS_FAILING.item(
            message, None, function=function, number=number, search=f"attempts:>={attempts}"
        )
        yield _with_errors(item, [each.error_class for each in groups])


def _with_errors(item: AttentionItem, error_classes: Iterable[str]) -> AttentionItem:
    if not (paths := tuple(dict.fromkeys(filter(None, error_classes)))):
        return item
    names = join_names([isolate_name(path.removeprefix("builtins.")) for path in paths])
    addition = ngettext("Error: %s.", "Errors: %s.", len(paths)) % names
    return replace(item, sentence=f"{item.sentence} {addition}", error_classes=paths)


def check_dead_tasks(facts: Facts, *, is_capped: bool = False) -> Iterator[AttentionItem]:
    if not facts.died:
        return
    number = sum(group.number for group in facts.died)
    limit = number if is_capped else DEPTH_LIMIT
    suffix = "+" if number >= limit else ""
    counted = [f"{isolate_name(group.function)} {format_number(group.number)}{suffix}" for group in facts.died]
    function_list = join_names(counted) if len(counted) > 1 else isolate_name(facts.died[0].function)
    message = ngettext(
        "%(number)s task died in %(range)s and is still dead: %(named)s.",
        "%(number)s tasks died in %(range)s and are still dead: %(named)s.",
        number,
    ) % {
        "number": format_capped_count(number, limit),
        "range": describe_range(facts.range),
        "named": function_list,
    }
    function = facts.died[0].function if len(facts.died) == 1 else ""
    first = min(group.first for group in facts.died)
    search = f"finished_after:{format_moment(first)}"
    yield catalog.DEAD.item(message, first, function=function, number=number, search=search)


def check_warnings(facts: Facts) -> Iterator[AttentionItem]:
    for group in facts.warned or ():
        kind, function, number, first, is_capped, *_rest = group
        message = ngettext(
            "%(number)s task of %(function)s got a warning in %(range)s: %(title)s.",
            "%(number)s tasks of %(function)s got a warning in %(range)s: %(title)s.",
            number,
        ) % {
            "number": format_number(number) + "+" * is_capped,
            "function": isolate_name(function),
            "range": describe_range(facts.range),
            "title": describe_kind(kind),
        }
        level: Level = "notice" if group.is_minor else "warning"
        item = catalog.WARNED.item(message, first, level=level, function=function, number=number, subject=kind)
        yield replace(item, search=f"warning:{kind} warned_after:{format_moment(first)}")


def check_suspects(facts: Facts) -> Iterator[AttentionItem]:
    if number := facts.status_counts.suspects if facts.status_counts else 0:
        message = ngettext(
            "%(number)s pending task was running when a worker died, and may have killed it.",
            "%(number)s pending tasks were running when a worker died, and may have killed it.",
            number,
        )
        yield catalog.SUSPECTS.item(message % {"number": format_capped_count(number, COUNT_LIMIT)}, None, number=number)


def check_retries(facts: Facts) -> Iterator[AttentionItem]:
    number, is_capped = count_not_due(facts.waiting or ())[Pending.RETRYING]
    times = [queue.next_retry for queue in facts.waiting or () if queue.next_retry]
    if number and times:
        message = ngettext(
            "%(number)s failed task is waiting for a retry, due in %(span)s.",
            "%(number)s failed tasks are waiting for a retry. The first is due in %(span)s.",
            number,
        )
        message %= {
            "number": format_number(number) + "+" * is_capped,
            "span": format_duration(max((min(times) - facts.now).total_seconds(), 0)),
        }
        yield catalog.RETRIES.item(message, None, number=number)
