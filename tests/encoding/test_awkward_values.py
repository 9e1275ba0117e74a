"""Awkward values at enqueue time and in the test backends. See tests/processes/ for how workers handle them."""

import ast
import logging
import tracemalloc
from pathlib import Path

import pytest

import django_dhara
from django_dhara.errors import PayloadTooLarge, PayloadTypeError
from django_dhara.models import Task
from django_dhara.states import State
from django_dhara.testing import plugin, run_all
from tests.app.awkward import fail_by, measure, receive

pytestmark = pytest.mark.thorough

dhara_inline, dhara_manual = plugin.dhara_inline, plugin.dhara_manual


@pytest.mark.parametrize("megabytes", [20, 100, 300])
def test_arguments_above_the_limit_are_refused_with_their_size_and_without_a_copy(db, megabytes):  # E14
    text, count = "x" * (megabytes * 1_000_000), Task.objects.count
    tracemalloc.start()
    try:
        for argument in (text, [text], {"deep": [{"in": text}]}):
            with pytest.raises(
                PayloadTooLarge, match=rf"{megabytes},000,0\d\d bytes of JSON exceeds the limit of 1,000,000"
            ):
                measure.enqueue(argument)
            [_, peak] = tracemalloc.get_traced_memory()
            tracemalloc.reset_peak()
            assert peak < 2_000_000
    finally:
        tracemalloc.stop()
    assert count() == 0
    assert measure.enqueue("x" * 999_900).state == State.PENDING


class Unspeakable:
    def __repr__(self):
        raise RuntimeError("no words")

    __str__ = __repr__


@pytest.mark.parametrize("mode", ["real", "inline", "manual"])
def test_an_unprintable_value_does_not_break_logging(db, request, caplog, mode):  # E15
    backend = None if mode == "real" else request.getfixturevalue(f"dhara_{mode}")
    with caplog.at_level(logging.DEBUG):
        for value in (Unspeakable(), [Unspeakable()], {"a": Unspeakable()}):
            with pytest.raises(PayloadTypeError, match=r"tests\.encoding\.test_awkward_values\.Unspeakable"):
                receive.enqueue(value)
        result = fail_by.using(max_attempts=1).enqueue("unspeakable")
        if mode == "manual":
            backend.run_all(raise_errors=False)
        elif mode == "real":
            run_all(raise_errors=False)
        result.refresh()
        assert result.state == State.DEAD
        assert "<the message could not be read: RuntimeError>" in result.errors[0].traceback
    assert [record.getMessage() for record in caplog.records]


#: Only the preloaded process forks, and a process that has no worker yet may split it off.
FORKS = {("fork_safety.py", "os.fork"), ("preloader.py", "fork_safety.fork"), ("preloader_main.py", "fork_safety.fork")}


@pytest.mark.oldest
def test_only_listed_modules_fork_or_use_pickle():  # C04, C16, E16, J03
    banned = {"pickle", "marshal", "shelve", "multiprocessing", "subprocess"}
    # These modules use a socket pair between a process and another one that it starts.
    pipe = {"child_main.py", "child_process.py", "lease_backup.py"}
    pipe |= {"interpreters.py", "preloader.py", "preloader_main.py"}
    for path in Path(django_dhara.__file__).parent.rglob("*.py"):
        source = path.read_text(encoding="utf-8")
        is_worth_parsing = any(word in source for word in (*banned, "fork", "posix_spawn", "ProcessPoolExecutor"))
        for node in ast.walk(ast.parse(source)) if is_worth_parsing else ():
            imported = {alias.name for alias in node.names} if isinstance(node, ast.Import) else set()
            imported |= {node.module or ""} if isinstance(node, ast.ImportFrom) else set()
            if path.name == "django_q2.py":  # this importer reads pickles after verifying their signature
                imported -= {"pickle"}
            if path.name in ("supervisor.py", "development.py"):  # they start workers, and send them only signals
                imported -= {"subprocess"}
            if path.name == "execution.py":  # it only recognizes the error of a function's program
                imported -= {"subprocess"}
            if path.name == "forks.py":  # it only names this process, and cleans up after those of functions
                imported -= {"multiprocessing", "multiprocessing.process"}
            assert path.name in pipe or not {name.partition(".")[0] for name in imported} & banned, path
            if getattr(node, "attr", "") in ("fork", "forkpty", "posix_spawn"):
                assert (path.name, ast.unparse(node)) in FORKS, path
            assert getattr(node, "id", "") != "ProcessPoolExecutor", path
