"""A real worker tells two errors of one function apart during a flood, wherever the function has run."""

import pytest

from django_dhara import task
from tests.support.observers import lines
from tests.support.polling import until

pytestmark = pytest.mark.thorough


@task(max_attempts=1)
def look_up(is_other=False):
    if is_other:
        return {}["other"]
    return {}["usual"]


@pytest.mark.parametrize("flags", [[], ["--processes", "1"]], ids=["thread", "child"])
def test_sentry_gets_both_errors_and_the_count(crew, tmp_path, flags):
    for number in range(121):
        look_up.enqueue(is_other=number == 120)
    worker = crew.start(*flags, DHARA_TEST_EVENTS=tmp_path / "events")
    until(lambda: crew.database.value("SELECT count(*) FROM dhara_task WHERE state = 'DEAD'") == 121)
    assert worker.stop() == 0
    events = [each for each in lines(tmp_path / "events") if each["level"] == "error"]
    assert (sum("exception" in each for each in events), len({tuple(each["fingerprint"]) for each in events})) == (4, 2)
    assert sum(each["contexts"]["dhara"].get("count", 0) for each in events) == 117
