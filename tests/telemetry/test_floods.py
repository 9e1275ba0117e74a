"""The identity of an error, and the limits on what a worker remembers of its floods."""

import linecache

import pytest

from django_dhara.encoding.tracebacks import describe_exception
from django_dhara.errors import Discard, Retry, SoftTimeout, TaskTimeout
from django_dhara.telemetry import floods, log_lines

SOURCE = """
def work(line, error, wrapper=None):
    try:
        if line == 1:
            raise error(
                "first"
            )
        raise error(
            "second"
        )
    except Exception as cause:
        if wrapper:
            raise wrapper() from cause
        raise
"""


@pytest.fixture(params=["readable", "unreadable"])
def fingerprint(request, tmp_path):
    def fingerprint(*args, blank_lines=0):
        path, source, names = tmp_path / f"release{blank_lines}.py", "\n" * blank_lines + SOURCE, {"__name__": "shop"}
        if request.param == "readable":
            path.write_text(source)
        exec(compile(source, str(path), "exec"), names)
        with pytest.raises(BaseException) as caught:
            names["work"](*args)
        return describe_exception(caught.value, max_bytes=4000).fingerprint

    yield fingerprint
    linecache.clearcache()


def test_an_error_is_identified_by_the_text_of_its_line_and_not_by_its_number(fingerprint):
    assert fingerprint(1, KeyError) == fingerprint(1, KeyError, blank_lines=3) != fingerprint(2, KeyError)


@pytest.mark.parametrize("error", [TaskTimeout, SoftTimeout])
def test_a_timeout_has_no_line(fingerprint, error):
    assert fingerprint(1, error) == fingerprint(2, error)


@pytest.mark.parametrize("wrapper", [Retry, Discard])
def test_a_wrapper_is_identified_by_its_cause(fingerprint, wrapper):
    causes = (1, KeyError), (2, KeyError), (1, ValueError)
    assert len({fingerprint(*cause, wrapper) for cause in causes} | {fingerprint(1, KeyError)}) == 4


def failure(number):
    return floods.Failure(log_lines.TASKS_DEAD, "shop.work", "builtins.KeyError", f"f{number}")


def test_among_many_errors_only_the_first_failure_with_each_is_reported():
    seen = floods.Floods()
    reported = [sum(not seen.add(failure(number), "1") for _ in range(5)) for number in range(12)]
    assert reported == [3] * 10 + [1] * 2


def test_the_quietest_flood_makes_room_and_its_count_is_not_lost(monkeypatch, caplog):
    monkeypatch.setattr(floods, "MAX_FLOODS", 2)
    seen = floods.Floods()
    for number in [0] * 4 + [1] * 5 + [0, 2]:
        seen.add(failure(number), "1")
    assert [(record.dhara_fingerprint, record.dhara_count) for record in caplog.records] == [("f1", 2)]
    assert len(seen._floods) == 2
