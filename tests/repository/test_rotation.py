"""The parts of the slow tests add up to all of them, and a test that no step of CI runs is noticed."""

import pytest

from tests.support import coverage_floors
from tests.support.outcomes import compare
from tests.support.rotation import other_parts

CASES = {f"a.py::test_cases[{number}]" for number in range(12)}
TESTS = CASES | {f"a.py::test_{number}" for number in range(30)}


def test_each_test_is_in_one_part_and_its_cases_are_spread_evenly():
    parts = [TESTS - other_parts(TESTS, f"{part}/6") for part in range(1, 7)]
    assert sorted(test for part in parts for test in part) == sorted(TESTS)
    assert [len(part & CASES) for part in parts] == [2] * 6


def test_a_new_test_does_not_move_the_others():
    assert other_parts(TESTS | {"a.py::test_0_new"}, "1/6") & TESTS == other_parts(TESTS, "1/6")


@pytest.mark.parametrize("text", ["0/6", "7/6", "2", "two/six"])
def test_a_part_that_does_not_exist_is_refused(text):
    with pytest.raises(pytest.UsageError, match=f"PART={text} names no part"):
        other_parts(TESTS, text)


def test_a_test_counts_as_skipped_only_if_no_other_step_has_run_it():
    outcomes = [(test, "skipped", "why") for test in ("a.py", "a.py::later", "a.py::never", "b.py")]
    outcomes += [("a.py::later", "passed", ""), ("a.py::wrong", "failed", "")]
    passed, skipped, missing = compare(["a.py::later", "a.py::never", "a.py::wrong", "a.py::forgotten"], outcomes)
    assert passed == {"a.py::later"}
    assert skipped == {"a.py::never": "why", "b.py": "why"}
    assert missing == {"a.py::wrong", "a.py::forgotten"}


def test_a_later_pass_excuses_an_expired_wait_but_not_a_failure():
    outcomes = [(f"a.py::{first}", outcome, "") for first in ("expired", "failed") for outcome in (first, "passed")]
    assert compare([], outcomes) == ({"a.py::expired"}, {}, {"a.py::failed"})


def test_a_folder_with_too_few_covered_branches_or_no_files_is_below_its_floor():
    def a_file(branches):
        return {
            "summary": {"num_statements": 80, "covered_lines": 80, "num_branches": 20, "covered_branches": branches}
        }

    files = {f"django_dhara/{name}/a.py": a_file(15 - (name == "run")) for name in coverage_floors.CORE[:-1]}
    assert coverage_floors.check({"files": files}) == ["django_dhara/run/", "django_dhara/access/"]
