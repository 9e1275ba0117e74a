"""Generates the source of durable tasks, for `tests/steps/test_programs.py`.

A program is a function `program(context, world)`. Its steps call `world.act()`, which decides whether they fail. It
collects all values in the list `seen`, which it passes to each step, branches on, and returns.
"""

from itertools import count
from random import Random
from typing import NamedTuple

#: The bodies of handlers that always raise an exception that can be retried. `...` stands for some statements.
RAISING_HANDLERS = [
    ["raise"],
    [..., "raise"],
    [..., "raise Wrapped from error"],
    *[["if context.is_last_attempt:", [...], "raise"]] * 3,
]
#: The other handlers. A failure loses its claim to retries once a step has followed `world.give_up()`.
OTHER_HANDLERS = [
    ["pass"],
    [...],
    ["seen.append(code(error))", ...],
    [..., "return seen"],
    ["world.give_up(error)", ..., "raise Discard('no use')"],
    ["if code(error) % 2:", ["raise"], ...],
    ["world.give_up(error)", ..., "if code(error) % 2:", ["raise"]],
    ["if not context.is_last_attempt:", ["raise"], ...],
    ["if context.is_last_attempt:", [...]],
]
CAUGHT = ["Exception", "Exception", "Declined", "(Declined, OSError)", "(WaitTimeout, TaskFailed)"]


class Place(NamedTuple):
    """The surroundings of a statement."""

    depth: int = 0
    #: The end of each name: the variables of the enclosing loops, and a "?" for each enclosing `try` or `with` block.
    #: Steps with a "?" fail more often.
    suffix: str = ""
    #: Whether a handler might recover from an exception. Unreliable plain code would then belong into a step.
    is_guarded: bool = False
    #: Whether a handler here may return. That would swallow the exception of an enclosing block.
    may_return: bool = True

    def tried(self, *, is_guarded):
        return self._replace(suffix=self.suffix + "?", is_guarded=self.is_guarded or is_guarded)


def generate(seed):
    return Generator(Random(seed)).program()


def indented(lines, level=0):
    """Yield the text of nested lists of lines."""
    for line in lines:
        yield from indented(line, level + 1) if isinstance(line, list) else ["    " * level + line]


class Generator:
    """Each method that takes a `Place` returns the lines of a statement, with a nested list for each block."""

    def __init__(self, random):
        self.random, self.numbers = random, count(1)
        self.max_depth = random.choice([1, 1, 2, 2, 2, 3])
        self.a, self.async_, self.await_ = ("a", "async ", "await ") if random.random() < 0.3 else ("", "", "")

    def program(self):
        place = Place(depth=1)
        before, after = (self.block(place) if self.random.random() < chance else [] for chance in (0.3, 0.6))
        main = self.random.choices([self.try_, self.with_, self.careless_loop], [8, 1, 1])[0](place)
        # A run that asks for no step does not load the stored ones, so nothing can compare its path with them.
        first = [f'{self.await_}context.{self.a}step("start", int)']
        body = ["seen = [0]", *first, *before, *main, *after, "return seen"]
        return "\n".join(indented([f"{self.async_}def program(context, world):", body])) + "\n"

    def block(self, place):
        simple = {self.step: 24, self.sleep: 6, self.receive: 3, self.run: 3, self.each: 3, self.retry_loop: 2}
        simple |= {self.plain_code: 0 if place.is_guarded else 4, self.misuse: 1}
        compound = {self.try_: 30, self.with_: 8, self.loop: 4, self.branch: 3, self.function: 3}
        weights = simple | compound if place.depth < self.max_depth else simple
        statements = self.random.choices(list(weights), list(weights.values()), k=self.random.choice([1, 1, 2]))
        return [line for statement in statements for line in statement(place._replace(depth=place.depth + 1))]

    def declared(self, form, lines):
        return [f"with context.{form}():", lines]

    def name(self, kind, place):
        return f'{"f" if "{" in place.suffix else ""}"{kind}{next(self.numbers)}{place.suffix}"'

    def step_call(self, name, key=None):
        arguments = f"{name}, lambda: world.act({key or name}, seen)"
        if self.random.random() < 0.8:
            return f"context.{self.a}step({arguments})"
        is_wrapped = self.a and len(name) % 2
        return f"{'sync_to_async(context.step)' if is_wrapped else f'context.{self.a}step'}({arguments}, atomic=True)"

    def each_call(self, name, key=None):
        # An exception rolls back an atomic batch, which `world` would not notice in a batch of several rows.
        options = self.random.choice(["batch_size=2", "batch_size=5" if self.a else "batch_size=1, atomic=True"])
        return f"context.{self.a}each({name}, ROWS, lambda row: world.act({key or name}, seen, row.pk), {options})"

    def keep(self, call):
        return f"seen.append({self.await_}{call})"

    def step(self, place):
        return [self.keep(self.step_call(self.name("step", place)))]

    def each(self, place):
        return [self.keep(self.each_call(self.name("each", place)))]

    def sleep(self, place):
        return [f"{self.await_}context.{self.a}sleep({self.name('sleep', place)}, 3600)"]

    def receive(self, place):
        return [self.keep(f"context.{self.a}receive({self.name('message', place)}, timeout=3600)")]

    def run(self, place):
        first, second = (f"child.bind({self.name('child', place)}, seen)" for _ in range(2))
        run = f"context.{self.a}run({self.name('run', place)}"
        if self.random.random() < 0.7:
            return [self.keep(f"{run}, {first})")]
        return [f"seen += {self.await_}{run}, [{first}, {second}])"]

    def plain_code(self, place):
        return [f"world.check({self.name('check', place)})"]

    def retry_loop(self, place):
        """Try one name up to three times."""
        inner = place._replace(suffix=place.suffix + "-{again}")
        name = self.name("retried?", place)
        call = self.random.choice([self.step_call, self.step_call, self.each_call])(name, f"{name} + '#' * again")
        handler = self.random.choice([["pass"], ["if again == 2:", ["raise"]]])
        handler += self.declared("fallback", self.sleep(inner)) if self.random.random() < 0.3 else []
        return ["for again in range(3):", ["try:", [self.keep(call), "break"], "except (Declined, OSError):", handler]]

    def misuse(self, place):
        """Use a name twice, or start two steps at once, and swallow the error."""
        name = self.name("misused", place)
        if self.a and self.random.random() < 0.6:
            calls = (f"context.astep({n}, lambda: world.act({n}, seen))" for n in (name, self.name("parallel", place)))
            return [f"await gather({', '.join(calls)}, return_exceptions=True)"]
        again = self.random.choice([self.step_call(name, f"{name} + '#'"), f"context.{self.a}sleep({name}, 3600)"])
        return [self.keep(self.step_call(name)), "try:", [self.await_ + again], "except Exception:", ["pass"]]

    def try_(self, place):
        caught = self.random.sample(CAUGHT, self.random.choice([0, 1, 1, 1, 2]))
        others = [handler for handler in OTHER_HANDLERS if place.may_return or "return seen" not in handler]
        handlers = [self.random.choice(self.random.choice([RAISING_HANDLERS, others])) for _ in caught]
        lines = ["try:", self.block(place.tried(is_guarded=any(handler in others for handler in handlers)))]
        for classes, handler in zip(caught, handlers, strict=True):
            inner = place._replace(may_return=place.may_return and handler in others)  # the others always raise
            form = "fallback" if handler in others else "cleanup"
            lines += [f"except {classes} as error{place.depth}:", self.filled(handler, inner, form)]
        if caught and self.random.random() < 0.2:
            lines += ["else:", self.block(place)]
        if not caught or self.random.random() < 0.2:
            lines += ["finally:", self.declared("cleanup", self.block(place._replace(may_return=False)))]
        return lines

    def filled(self, template, place, form):
        lines = []
        for line in template:
            if line is ...:
                lines += self.declared(form, self.block(place))
            elif isinstance(line, list):
                lines.append(self.filled(line, place, form))
            else:
                lines.append(line.replace("error", f"error{place.depth}"))  # a nested handler unbinds its variable
        return lines

    def with_(self, place):
        if self.random.random() < 0.2:
            return ["with suppress(Exception):", self.block(place.tried(is_guarded=True))]
        manager = self.random.choice(["OnExit", f"{self.a}finishing", f"{self.a}exit_stack"])
        step = self.step_call(self.name("exit", place))
        step = f"{self.a}clean_up(context, lambda: {step})"
        return [f"{self.async_}with {manager}(lambda: {step}):", self.block(place.tried(is_guarded=False))]

    def loop(self, place):
        index = f"i{next(self.numbers)}"
        return [f"for {index} in range(2):", self.block(place._replace(suffix=f"{place.suffix}-{{{index}}}"))]

    def careless_loop(self, place):
        inner = place._replace(suffix=place.suffix + "-{item}", is_guarded=True)
        return ["for item in range(3):", ["try:", self.block(inner), "except Exception:", ["continue"]]]

    def branch(self, place):
        return ["if seen[-1] % 2:", self.block(place), "else:", self.block(place)]

    def function(self, place):
        name = f"part{next(self.numbers)}"
        body = self.block(place._replace(may_return=True))
        return [f"{self.async_}def {name}(seen):", body, f"{self.await_}{name}(seen)"]
