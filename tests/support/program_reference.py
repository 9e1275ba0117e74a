"""The reference for generated programs: Python itself calls the program once, without storing or replaying anything.

Each step has the outcome that it had in its last try in the queue. The values of `is_last_attempt`, and whether plain
code raises, are left open: the queue is right if any choice gives the effects and the ending that the task had.
"""

import asyncio
import sys
from contextlib import nullcontext

from django_dhara.errors import Discard, StepError, TaskFailed, WaitTimeout
from django_dhara.states import State
from tests.support.program_runs import Declined, Unreliable, Wrapped


def verify(world, result):
    """Check a task that has ended, and return a few words on how it has ended."""
    assert not world.too_late, f"{world.too_late[0]} began after its run had been stopped"
    effects, problems, pending = without_retries(world.effects), [], [[]]
    while pending:
        choices = pending.pop()
        execution = Execution(world, effects, choices)
        try:
            return execution.compare(result)
        except AssertionError as problem:
            problems.append((execution.position, str(problem).partition("\n")[0]))
        pending += [[*execution.choices[:n], True] for n in range(len(choices), len(execution.choices))]
    raise AssertionError(max(problems, key=lambda problem: problem[0])[1])


def without_retries(tries):
    """Drop the tries that were repeated. Only a lost try may be, or a failed one that nothing has followed."""
    effects = []
    for effect in tries:
        keys = [earlier.key for earlier in effects]
        if effect.key in keys:
            position = keys.index(effect.key)
            first, *later = effects[position:]
            assert first.is_lost or first.error, f"{effect.key} ran again after it had succeeded"
            assert all(other.is_lost for other in later), f"{effect.key} ran again after {later[-1].key}"
            assert first.is_lost or not later, f"{effect.key} ran again after {later[-1].key}"
            del effects[position:]
        effects.append(effect)
    return effects


class Stop(BaseException):
    """Ends an execution that has misused a step, or that differs from the task."""


class Execution:
    """One plain execution. It is both the `context` and the `world` of the program."""

    def __init__(self, world, effects, choices):
        self.world, self.effects, self.position = world, effects, 0
        self.choices, self.choices_made = list(choices), 0
        self.used_names, self.rows_done, self.is_in_step = set(), {}, False
        self.difference = self.misused_name = None
        #: Whether each exception was raised in a last attempt.
        self.was_last = {}
        #: Exceptions with the position at which a handler gave up on them, or was told that more attempts would follow.
        self.given_up, self.told_to_wait = [], []

    def compare(self, result):
        value, error = self.execute()
        if self.is_cut_short(result):
            return "dead because plain code took another path"
        assert not self.difference, self.difference
        assert self.position == len(self.effects), f"{self.effects[self.position].key} should not have run"
        if error is None:
            assert result.state == State.COMPLETED, "the task should have completed"
            assert result.return_value == value, f"the task should have returned {value}"
            return "completed"
        assert result.state == State.DEAD, f"the task should have died of {error!r}"
        stored = result.errors[-1]
        assert stored.exception_class is type(error), f"the task should have died of {error!r}"
        if isinstance(error, Declined | OSError | StepError):  # a replay may raise Unreliable at another place
            assert str(error) in stored.traceback, f"the traceback should show {error!r}"
        if not isinstance(error, Discard | StepError):
            self.check_attempts(error)
        return f"dead of {type(error).__name__}"

    def is_cut_short(self, result):
        """An exception of plain code cannot be replayed. If cleanup has followed it, the task may have to stop."""
        says_why = result.state == State.DEAD and "the code between the steps raised" in result.errors[-1].traceback
        has_raised = any(isinstance(error, Unreliable) for error in self.was_last)
        return says_why and has_raised and self.position == len(self.effects)

    def execute(self):
        value = error = None
        try:
            value = self.world.program(self, self)
            value = asyncio.run(value) if self.world.is_async else value
        except (Exception, Stop) as raised:
            error = raised
        return value, StepError(self.misused_name) if self.misused_name else error

    def check_attempts(self, error):
        """Check that a fatal failure has had its retries and its compensation, unless a handler has given up on it."""
        chain = [error]
        while isinstance(chain[-1], Wrapped) or (isinstance(chain[-1], Discard) and chain[-1] not in self.was_last):
            chain.append(chain[-1].__context__)
        given_up = [position for other, position in self.given_up if other in chain and position < self.position]
        if not given_up and not isinstance(chain[-1], Discard):
            assert self.was_last.get(chain[-1], True), f"{chain[-1]!r} should have been retried"
        for other, position in self.told_to_wait:
            is_excused = any(position <= later for later in given_up) or isinstance(other, Discard)
            assert other not in chain or is_excused, f"the task died of {other!r} without a last attempt"

    def choose(self):
        self.choices_made += 1
        if self.choices_made > len(self.choices):
            self.choices.append(False)
        return self.choices[self.choices_made - 1]

    def stop_if_ended(self):
        if self.difference or self.misused_name:
            raise Stop

    def take_effect(self, key, seen=None):
        self.stop_if_ended()
        effect = self.effects[self.position] if self.position < len(self.effects) else None
        if effect is None or effect.key != key:
            self.difference = f"{key} should have run" + (f" before {effect.key}" if effect else "")
        elif effect.seen != seen:
            self.difference = f"{key} should have got {seen}"
        self.stop_if_ended()
        self.position += 1
        return effect

    # ---------------------------------------------------------------------------------------------------- the world

    def act(self, key, seen, row=None):
        effect = self.take_effect(key if row is None else f"{key}/{row}", seen)
        try:
            return effect.outcome()
        except Exception as error:
            self.was_last[error] = effect.is_last_attempt
            raise

    def check(self, key):
        self.stop_if_ended()
        if key in self.world.raised and self.choose():
            error = Unreliable(key)
            self.was_last[error] = self.world.raised[key]
            raise error

    def give_up(self, error):
        self.given_up.append((error, self.position))

    # -------------------------------------------------------------------------------------------------- the context

    cleanup = fallback = nullcontext

    @property
    def is_last_attempt(self):
        self.stop_if_ended()
        if not (is_last := self.world.max_attempts == 1 or self.choose()):
            self.told_to_wait.append((sys.exception(), self.position))
        return is_last

    def begin(self, name):
        self.stop_if_ended()
        if name in self.used_names or self.is_in_step:
            self.misused_name = name
        self.stop_if_ended()

    def step(self, name, function, atomic=False):
        self.begin(name)
        value = function()
        self.used_names.add(name)
        return value

    def each(self, name, rows, function, **options):
        self.begin(name)
        for row in list(rows.all())[self.rows_done.get(name, 0) :]:
            function(row)
            self.rows_done[name] = row.pk
        return self.rows_done[name]

    def sleep(self, name, seconds):
        self.begin(name)
        self.take_effect(name)

    def receive(self, name, timeout):
        self.begin(name)
        if (value := self.take_effect(name).value) is None:
            raise WaitTimeout(name)
        return value

    def run(self, name, calls):
        self.begin(name)
        effects = [self.take_effect(*call.args) for call in (calls if isinstance(calls, list) else [calls])]
        if any(effect.error for effect in effects):
            raise TaskFailed(name)
        return [effect.value for effect in effects] if isinstance(calls, list) else effects[0].value

    async def astep(self, name, function, atomic=False):
        if atomic:
            return self.step(name, function)
        self.begin(name)
        self.is_in_step = True
        await asyncio.sleep(0)
        self.is_in_step = False
        if self.misused_name and [effect.key for effect in self.effects[self.position :]] == [name]:
            self.position += 1  # the first of two parallel steps may or may not have run
        return self.step(name, function)

    async def aeach(self, *args, **options):
        return self.each(*args, **options)

    async def asleep(self, *args):
        return self.sleep(*args)

    async def areceive(self, *args, **options):
        return self.receive(*args, **options)

    async def arun(self, *args):
        return self.run(*args)
