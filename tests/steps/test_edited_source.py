"""The source code tells a fallback from a cleanup only if it matches the running code, apart from its assertions."""

import pytest

from tests.support.durable_runs import fail, finish, note, notes

pytestmark = pytest.mark.django_db

SOURCE = """
def body(context):
    try:
        context.step("ship", fail if context.lease == 1 else note("ship"))
    except ValueError:
        context.step("refund", note("refund"))
        {}
        {}
"""


def run_edited(path, imported, edited):
    namespace = {"fail": fail, "note": note}
    exec(compile(SOURCE.format(*imported), path, "exec"), namespace)
    path.write_text(SOURCE.format(*edited))
    assert finish(namespace["body"]) is None
    return notes()


@pytest.mark.parametrize("lines", [("assert context", "raise"), ("if context: raise", "assert context")])
def test_a_cleanup_waits_if_a_raise_next_to_an_assertion_was_deleted_from_the_file(tmp_path, lines):
    edited = ["" if "raise" in line else line for line in lines]
    assert run_edited(tmp_path / "tasks.py", lines, edited) == ["ship"]


def test_a_fallback_runs_at_once_if_only_the_lines_of_an_assertion_differ(tmp_path):
    assert run_edited(tmp_path / "tasks.py", ("", ""), ("assert (", "context)")) == ["refund"]
