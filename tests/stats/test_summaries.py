"""Stored sums give the same history as the rows that they stand for."""

from datetime import timedelta
from itertools import pairwise

import pytest
from django.db.models import F

from django_dhara.database import sql
from django_dhara.maintenance.pruner import summarize
from django_dhara.models import Minute, Quarter, Summary
from django_dhara.stats import aggregates
from django_dhara.stats.aggregates import RANGES
from django_dhara.stats.rollup import roll_up
from tests.support.minutes import a_minute

pytestmark = [pytest.mark.thorough, pytest.mark.django_db, pytest.mark.usefixtures("frozen_clock")]


@pytest.fixture
def _week(frozen_clock):
    for number, minutes in enumerate([*range(0, 200, 7), *range(200, 9 * 24 * 60, 97)]):
        counts = {"completed": number, "failed": number % 3, "run_seconds": number / 4}
        histograms = {"run_histogram": {str(number % 9): number}, "wait_histogram": {"3": 1}}
        a_minute(minutes, function=f"f{number % 4}", backend=f"b{number % 3}", **counts, **histograms)
    while roll_up(sql.on("default")):
        pass


def summarize_all():
    while summarize(sql.on("default")):
        pass


def read(name, backend=None):
    history = aggregates.history("default", backend, RANGES[name])
    tallies = [*(point.tally for point in history.points), *history.pairs.values()]
    return list(history.pairs), [(+each.counts, each.run, each.wait, each.run_seconds) for each in tallies]


@pytest.mark.usefixtures("_week")
@pytest.mark.parametrize("name", ["1h", "24h", "7d"])
def test_summaries_change_no_figure_even_if_some_are_missing(name):
    expected, of_backend = read(name), read(name, "b1")
    summarize_all()
    assert (read(name), read(name, "b1")) == (expected, of_backend)
    starts = list(Summary.objects.order_by("-start").values_list("start", flat=True))
    for start in (starts[0], starts[20], starts[2]):
        Summary.objects.filter(start=start).delete()
        assert read(name) == expected


@pytest.mark.usefixtures("_week")
def test_a_summarized_period_is_not_read_again():
    summarize_all()
    expected = read("7d")
    Quarter.objects.update(completed=0)
    Minute.objects.filter(minute__lt=Summary.objects.latest("start").until).update(completed=0)
    assert read("7d") == expected


@pytest.mark.usefixtures("_week")
def test_old_summaries_are_deleted():
    summarize_all()
    count = Summary.objects.count()
    Summary.objects.update(start=F("start") - timedelta(days=30), until=F("until") - timedelta(days=30))
    summarize_all()
    assert 90 < count == Summary.objects.count() < 115


@pytest.mark.usefixtures("_week")
def test_a_summary_of_two_hours_replaces_those_of_its_quarters():
    expected = read("24h")
    summarize_all()
    period = Summary.objects.order_by("-start")[16]
    quarters = [period.start + timedelta(minutes=15 * number) for number in range(9)]
    period.delete()
    Summary.objects.bulk_create(Summary(start=start, until=until, sums="wrong") for start, until in pairwise(quarters))
    summarize_all()
    assert (read("24h"), Summary.objects.filter(sums="wrong").count()) == (expected, 0)


def test_without_statistics_next_to_nothing_is_stored():
    summarize_all()
    assert Summary.objects.count() <= 1


@pytest.mark.usefixtures("_week")
def test_summaries_can_be_read_without_use_tz(settings):
    summarize_all()
    aware = aggregates.history("default", None, RANGES["7d"]).total.failing_since
    settings.USE_TZ = False
    naive = aggregates.history("default", None, RANGES["7d"]).total.failing_since
    assert (naive.tzinfo, naive.timestamp()) == (None, aware.timestamp())
