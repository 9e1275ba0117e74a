"""Under any failures, crashes, cancels and replays, a task has the effects of one plain execution of its function.

The programs are generated from consecutive seeds. This runs 30,000 of them, and prints how they have ended:

    EFFORT=200 .venv/bin/pytest tests/steps/test_programs.py -s
"""

import logging
from collections import Counter
from traceback import StackSummary

import pytest

from django_dhara.states import State
from django_dhara.testing import causes
from tests.support.effort import times
from tests.support.program_reference import verify
from tests.support.program_runs import World, compiled
from tests.support.programs import generate

pytestmark = pytest.mark.thorough

PROGRAMS = 150


@pytest.fixture(autouse=True)
def _no_logging():
    """pytest would keep the traceback of each failed run."""
    logging.disable()
    yield
    logging.disable(logging.NOTSET)


@pytest.fixture(autouse=True)
def _each_frame_is_formatted_once(monkeypatch):
    """Python parses a frame's source to underline it, and most frames of these tracebacks are always the same."""
    texts, original = {}, StackSummary.format_frame_summary

    def format_frame(stack, frame, **options):
        key = frame.filename, frame.name, frame.lineno, frame.end_lineno, frame.colno, frame.end_colno, frame.line
        if key not in texts:
            texts[key] = original(stack, frame, **options)
        return texts[key]

    monkeypatch.setattr(StackSummary, "format_frame_summary", format_frame)


def run_and_verify(seed, backend, *, replay):
    """Return how the program of this seed ends. If it dies, an operator retries it, which must be safe too."""
    source = generate(seed)
    with compiled(source, seed) as program:
        world = World(program, seed, backend, replay)
        try:
            ending = verify(world, world.finish())
            if world.result.state == State.DEAD:
                world.retry()
                verify(world, world.finish())
        except AssertionError as problem:
            error = world.result.errors[-1].traceback[-600:] if world.result.state == State.DEAD else ""
            headline = f"Seed {seed}, {replay=}: " + str(problem).partition("\n")[0]
            raise AssertionError("\n".join([headline, source, *world.log, world.entry.state, error])) from None
        finally:
            causes.clear_failures()  # pytest would add the tracebacks of all programs to its report
    return ending


@pytest.mark.parametrize(
    ("seed", "replay"), [(2905, False), (3319, True), (4370, False), (16384, True), (19216, False)]
)
def test_a_handler_that_goes_on_differently_names_the_earlier_exception(dhara_manual, seed, replay):
    """In these programs, plain code raises inside a handler, but not in the replay. That is rare among the seeds."""
    assert run_and_verify(seed, dhara_manual, replay=replay).startswith("dead")


@pytest.mark.parametrize("replay", [False, True])
def test_a_cleanup_may_begin_with_the_cleanup_for_another_exception(dhara_manual, replay):
    run_and_verify(322, dhara_manual, replay=replay)


@pytest.mark.timeout(120 + times(10))
@pytest.mark.parametrize("replay", [False, True])
def test_a_task_has_the_effects_of_one_plain_execution(dhara_manual, replay):
    endings, problems = Counter(), []
    for seed in range(times(PROGRAMS)):
        try:
            endings[run_and_verify(seed, dhara_manual, replay=replay)] += 1
        except AssertionError as problem:
            problems.append(str(problem))
    print(dict(endings.most_common()))
    if problems:
        headlines = "\n".join(problem.partition("\n")[0] for problem in problems)
        pytest.fail(f"{headlines}\n\nThe shortest of these programs:\n\n{min(problems, key=len)}", pytrace=False)
