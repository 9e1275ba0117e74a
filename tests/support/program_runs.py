"""Runs a generated program as a task of the in-memory backend, and records what it does to the world."""

import asyncio
import linecache
from collections import Counter
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass, field
from inspect import iscoroutinefunction
from random import Random

from asgiref.sync import sync_to_async
from django.db.models import QuerySet
from django.db.models.lookups import GreaterThan
from django.utils import timezone

from django_dhara import send, task
from django_dhara.errors import Discard, TaskFailed, TaskInterrupted, WaitTimeout
from django_dhara.states import FINAL, State, StepKind
from django_dhara.testing import run_one, simulate_cancel, simulate_shutdown
from tests.app.models import Book

MAX_RUNS = 1000
ALWAYS = MAX_RUNS

# ------------------------------------------------------------------------------------------ the globals of a program


class Declined(Exception):
    """Like the errors of many libraries, it cannot be created again from its `args`."""

    def __init__(self, key, *, code):
        super().__init__(f"{key} was declined")
        self.code = code


class Unreliable(Exception):
    """Raised by plain code."""


class Wrapped(Exception):
    """Raised by a handler."""


def code(error):
    return getattr(error, "code", None) or getattr(error, "errno", None) or 0


@dataclass
class OnExit:
    function: object

    def __enter__(self):
        pass

    def __exit__(self, *exception):
        self.function()

    async def __aenter__(self):
        pass

    async def __aexit__(self, *exception):
        await self.function()


@contextmanager
def finishing(function):
    try:
        yield
    finally:
        function()


@asynccontextmanager
async def afinishing(function):
    try:
        yield
    finally:
        await function()


def exit_stack(function):
    stack = ExitStack()
    stack.callback(function)
    return stack


def aexit_stack(function):
    stack = AsyncExitStack()
    stack.push_async_callback(function)
    return stack


def clean_up(context, function):
    with context.cleanup():
        function()


async def aclean_up(context, function):
    with context.cleanup():
        await function()


class Rows(QuerySet):
    """Three rows that need no database. `each()` may filter them by `pk__gt`, `pk__lte` or `pk__in`."""

    def _fetch_all(self):
        query, keys = self.query, [1, 2, 3]
        for lookup in query.where.children:
            if lookup.lookup_name == "in":
                keys = list(lookup.rhs)  # no row ever leaves the query
            else:
                keys = [key for key in keys if (key > lookup.rhs) == isinstance(lookup, GreaterThan)]
        keys.sort(reverse=not query.standard_ordering)
        self._result_cache = [Book(pk=key) for key in keys[query.low_mark : query.high_mark]]

    def count(self):
        return len(self)


@task(max_attempts=1)
def child(key, seen):
    return World.current.record_try(key, seen)


@task(takes_context=True)
def run_program(context):
    return World.current.program(context, World.current)


@task(takes_context=True)
async def arun_program(context):
    return await World.current.program(context, World.current)


GLOBALS = {"ROWS": Rows(Book), "child": child, "gather": asyncio.gather, "sync_to_async": sync_to_async}
GLOBALS |= {value.__name__: value for value in (Declined, Wrapped, Discard, TaskFailed, WaitTimeout, code, suppress)}
GLOBALS |= {value.__name__: value for value in (OnExit, finishing, afinishing, exit_stack, aexit_stack)}
GLOBALS |= {"clean_up": clean_up, "aclean_up": aclean_up}


@contextmanager
def compiled(source, seed):
    """Yield the function of a program. Tracebacks can read its source."""
    filename, namespace = f"/programs/{seed}.py", dict(GLOBALS)
    linecache.cache[filename] = (len(source), None, source.splitlines(keepends=True), filename)
    exec(compile(source, filename, "exec"), namespace)
    try:
        yield namespace["program"]
    finally:
        linecache.cache.pop(filename, None)


# -------------------------------------------------------------------------------------------------------- the world


@dataclass
class Effect:
    """One call of a step's function or of a child, or the start of a wait."""

    key: str
    seen: list | None = None
    value: int | None = None
    error: type | None = None
    run: int = 0
    is_last_attempt: bool = False
    #: Whether the run was stopped before it could store the value.
    is_lost: bool = False

    def outcome(self):
        if self.error is None:
            return self.value
        raise Declined(self.key, code=self.value) if self.error is Declined else self.error(self.value, self.key)


@dataclass
class World:
    """Decides by the seed which steps fail and which runs are disturbed, and plays the worker and the operator."""

    current = None

    program: object
    seed: int
    backend: object
    replay: bool
    effects: list = field(default_factory=list)
    #: The story for people to read, and the effects that began in a run after it had been stopped.
    log: list = field(default_factory=list)
    too_late: list = field(default_factory=list)
    #: For each piece of plain code that has raised an exception: whether it has done so in a last attempt.
    raised: dict = field(default_factory=dict)

    def __post_init__(self):
        World.current, random = self, Random(f"{self.seed} world")
        self.is_async, self.max_attempts = iscoroutinefunction(self.program), random.choice([1, 2, 3, 3, 3])
        kinds = ["cancel", "cancel", "shutdown", "crash before", "crash after"]
        self.incidents = {random.randrange(6): random.choice(kinds) for _ in range(random.choice([0, 0, 1, 2, 3]))}
        self.visits, self.passed, self.runs, self.is_stopped = Counter(), set(), 0, False
        self.backend.clear()
        function = arun_program if self.is_async else run_program
        self.result = function.using(max_attempts=self.max_attempts).enqueue()
        self.entry = self.backend.memory.find(self.result.id)

    def act(self, key, seen, row=None):
        """The function of each step. A key stands for one call in a plain execution."""
        if self.is_stopped:
            self.too_late.append(key)
        with self.disturbed(key):
            return self.record_try(key if row is None else f"{key}/{row}", seen)

    def record_try(self, key, seen):
        random = Random(f"{self.seed} {key}")
        rate = (0.55 if "?" in key else 0.15) / (2 if "/" in key else 1)
        failures = random.choice([1, 1, 2, 3, ALWAYS]) if random.random() < rate else 0
        error = random.choices([Declined, ConnectionError, Discard], [14, 5, 1])[0]
        tries = sum(effect.key == key for effect in self.effects)
        effect = Effect(key, list(seen), random.randint(1, 9) + tries, error if tries < failures else None)
        effect.run, effect.is_last_attempt = self.runs, self.is_last_attempt
        self.effects.append(effect)
        self.log.append(f"  {key}{seen}: {effect.error.__name__ if effect.error else 'returns'} {effect.value}")
        return effect.outcome()

    def check(self, key):
        """Plain code that raises in some runs. Once it has succeeded, it does not use up the last attempt."""
        with self.disturbed(key):
            random, visit = Random(f"{self.seed} {key}"), self.visits[key]
            is_due = visit < random.choice([0, 0, 1, 2, 3, ALWAYS]) or visit in random.sample(range(8), 2)
            if is_due and not (key in self.passed and self.is_last_attempt):
                self.raised[key] = self.raised.get(key) or self.is_last_attempt
                self.log.append(f"  {key}: Unreliable")
                raise Unreliable(key)
            self.passed.add(key)

    def give_up(self, error):
        """Only the reference takes note of this."""

    @property
    def is_last_attempt(self):
        return self.entry.claim.failures + 1 >= self.max_attempts

    @contextmanager
    def disturbed(self, key):
        incident = None if self.is_stopped else self.incidents.get(self.visits.total())
        try:
            if incident == "crash before":
                self.disturb(incident, key)
            yield
        finally:
            self.visits[key] += 1
            if incident and incident != "crash before":
                self.disturb(incident, key)

    def disturb(self, incident, key):
        self.log.append(f"  {incident} {key}")
        self.is_stopped = incident != "shutdown" or self.max_attempts > 1  # a single attempt stays in its run
        is_crash = incident.startswith("crash")
        if is_crash or (incident == "cancel" and self.is_async):
            for effect in self.effects:
                effect.is_lost |= effect.run == self.runs and effect.key.partition("/")[0] == key
        if incident == "cancel":
            simulate_cancel()
        else:
            simulate_shutdown(interrupt=is_crash)
        if is_crash:
            raise asyncio.CancelledError  # an async function would only get it at its next `await`

    def finish(self):
        """Run the task until it is COMPLETED or DEAD, and return its result."""
        while self.entry.state not in FINAL:
            self.runs, self.is_stopped = self.runs + 1, False
            assert self.runs < MAX_RUNS, "the task never ends"
            self.log.append(f"run {self.runs}, attempt {self.entry.claim.failures + 1} of {self.max_attempts}")
            assert run_one(include_scheduled=True, replay=self.replay, raise_errors=False), "the task waits forever"
            self.result.refresh()
            is_cut_off = self.result.state == State.DEAD and self.result.errors[-1].exception_class is TaskInterrupted
            if self.entry.state is State.CANCELED or (is_cut_off and self.max_attempts == 1):
                self.revive(self.entry)
            self.answer_waits()
        self.result.refresh()
        return self.result

    def answer_waits(self):
        for step in self.entry.steps.open_waits():
            name, random = step.record.name, Random(f"{self.seed} {step.record.name}")
            if step.record.kind is not StepKind.CALL and all(effect.key != name for effect in self.effects):
                is_answered = step.record.kind is StepKind.MESSAGE and random.random() < 0.6
                self.effects.append(Effect(name, value=random.randint(1, 9) if is_answered else None))
                self.log.append(f"  {name}: {self.effects[-1].value}")
                if is_answered:
                    send(self.result, name, self.effects[-1].value)

    def retry(self):
        """Retry the DEAD task, and also its last child if that has died and nothing has happened since."""
        last = self.backend.memory.entries[-1]
        if last is not self.entry and last.state is State.DEAD and last.args[0] == self.effects[-1].key:
            self.revive(last)
        self.revive(self.entry)

    def revive(self, entry):
        """Do what `django_dhara.revive()` does to a row."""
        self.log.append(f"{entry.claim.function.rpartition('.')[2]} is {entry.state}, and is revived")
        entry.state, entry.run_at, entry.outcome, entry.finished_at = State.PENDING, timezone.now(), None, None
        entry.claim.failures = entry.claim.lost = entry.claim.interrupted = 0
        entry.claim.cancel_requested = False
