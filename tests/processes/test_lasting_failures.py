"""A real worker reports a lasting failure once, with its traceback, wherever the function has run."""

import pytest

from django_dhara import task
from tests.support.observers import lines
from tests.support.polling import NEVER, until

pytestmark = pytest.mark.thorough


@task(backoff=NEVER)
def typo():
    raise NameError("the typo")


@task(backoff=NEVER)
async def async_typo():
    raise NameError("the typo")


@pytest.mark.parametrize(
    ("function", "flags", "attempts"),
    [
        pytest.param(typo, [], False, id="thread", marks=pytest.mark.quick),
        pytest.param(async_typo, [], False, id="coroutine"),
        pytest.param(typo, ["--processes", "1"], False, id="child"),
        pytest.param(typo, [], True, id="SENTRY_ATTEMPTS"),
    ],
)
def test_the_log_and_sentry_get_one_report(crew, tmp_path, function, flags, attempts):
    """Sentry drops an exception that it has just seen, even in a log record that was then filtered out."""
    for _ in range(20):
        function.enqueue()
    env = {} if attempts else {"DHARA_TEST_NO_ATTEMPTS": 1}
    worker = crew.start(*flags, DHARA_TEST_EVENTS=tmp_path / "events", **env)
    worker.says("ERROR", "keeps failing with builtins.NameError: the typo")
    until(lambda: crew.database.value("SELECT min(failures) FROM dhara_task") == 1)
    assert worker.stop() == 0
    [event] = [each for each in lines(tmp_path / "events") if each["level"] == "error" or not attempts]
    assert (event["tags"]["dhara.error"], "exception" in event) == ("builtins.NameError", not attempts)
    assert worker.log.count("keeps failing") == 1
    assert f"in {function.name}" in worker.log
