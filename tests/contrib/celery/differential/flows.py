"""Cases with chains, groups, chords, replacements and links."""

import json

from tests.contrib.celery.differential import tasks
from tests.contrib.celery.differential.calls import CHOSEN, OPTIONS, PAST, PLACE
from tests.contrib.celery.differential.project import IS_CELERY, append, celery, read
from tests.contrib.celery.differential.runner import attempt, case, cases, differs, seen, until

chain, chord, group, signature = celery.chain, celery.chord, celery.group, celery.signature


def steps(t, labels):
    """A step for each letter. The step "x" fails."""
    return [t.fail(label) if label == "x" else t.step(label) for label in labels]


def linked(flow, callback):
    flow.link(callback)
    return flow


SHAPES = {
    "a task": lambda t: t.step("a", 1),
    "a chain": lambda t: chain(steps(t, "abc")),
    "an immutable step": lambda t: t.step("a") | t.step("b", 1).set(immutable=True) | t.step("c", 2),
    "a group": lambda t: group(steps(t, "abc")),
    "a chord": lambda t: chord(steps(t, "abc"), t.step("d")),
    "a chain as a body": lambda t: chord(steps(t, "ab"), t.step("c") | t.step("d")),
    "a group as a body": lambda t: chord(steps(t, "ab"), group(steps(t, "cd"))),
    "a group in a chain": lambda t: t.step("a") | group(steps(t, "bc")) | t.step("d"),
    "flows in a header": lambda t: chord([chain(steps(t, "ab")), chord(steps(t, "cd"), t.step("e"))], t.step("f")),
    "map": lambda t: tasks.double.map([1, 2]),
    "starmap": lambda t: tasks.double.starmap([(1, 2), (3, 4)]),
    "chunks": lambda t: tasks.double.chunks([(1,), (2, 5), (3,)], 2),
}
cases("flow", {name: lambda t, build=build: build(t).delay() for name, build in SHAPES.items()})


@case
def dicts_of_either_side(t):
    """Each side sends Celery's serialized signatures and its own. Chunks are omitted: Celery's result would differ."""
    own = json.loads(json.dumps([build(t) for name, build in SHAPES.items() if name != "chunks"]))
    if IS_CELERY:
        append("../dicts", own)
    yield
    until(lambda: read("../dicts"))
    sent = [celery.Signature.from_dict(each).delay() for each in [*read("../dicts")[0], *own]]
    yield
    return [seen(each) for each in sent]


cases(
    "flow",
    {
        "arguments of a chain": lambda t: chain(steps(t, "ab")).delay(1, x=2),
        "arguments of a group": lambda t: group(t.step("a", 2), t.step("b").set(immutable=True)).delay(1),
        "arguments of a chord": lambda t: chord(steps(t, "ab"), t.step("c", 2)).delay(1),
        "a chord that is called with its body": lambda t: chord(steps(t, "ab"))(t.step("c")),
        "a generator as a header": lambda t: chord((t.step("a", n) for n in range(12)), t.step("b")).delay(),
        "a header of one": lambda t: chord([t.step("a")], t.step("b")).delay(),
        "an empty header": lambda t: chord([], t.step("a")).delay(),
        "an empty chain in a header": lambda t: chord([t.step("a"), chain()], t.step("b")).delay(),
        "an empty group": lambda t: group().delay(),
        "an empty group in a chain": lambda t: (t.step("a") | group() | t.step("b")).delay(),
        "an immutable group": lambda t: (t.step("a") | group(steps(t, "bc")).set(immutable=True)).delay(),
        "a group around a chain": lambda t: group(t.step("a") | group(steps(t, "bc"))).delay(),
        "groups in a group": lambda t: group(t.step("a"), group(steps(t, "bc"))).delay(),
        "a skewed group": lambda t: group(t.look(x, at="eta") for x in "ab").skew(0.1, step=0.1).delay(),
        "a failed step": lambda t: chain(steps(t, "axb")).delay(),
        "a retry of a step": lambda t: (t.step("a") | t.flaky("b") | t.step("c")).delay(),
        "a retry of a member": lambda t: chord([t.flaky("a", queue="other"), t.step("b")], t.step("c")).delay(),
        "a countdown of a later step": lambda t: (t.step("a") | t.step("b").set(countdown=0.2)).delay(),
        "a map that fails": lambda t: tasks.double.map([1, 13]).delay(),
        "a map in a chain": lambda t: (t.step("a") | tasks.double.map([1, 2]) | t.step("b")).delay(),
        "chunks as a header": lambda t: (tasks.double.chunks([(1,), (2,), (3,)], 2).group() | t.step("a")).delay(),
    },
)
OWN = "headers.shop time_limit delivery_info.priority"
cases(
    "request",
    {
        "in a chain": lambda t: chain(t.look(x, at=f"{PLACE} chain group") for x in "abc").delay(),
        "in a group": lambda t: t.label(group(t.look(x, at="group group_index") for x in "ab").delay(), "group"),
        "in a callback": lambda t: t.look("a", at="callbacks errbacks").apply_async(link=t.look("b", at=PLACE)),
        "in an errback": lambda t: t.fail("a").apply_async(link_error=t.look("b", at=PLACE)),
        "with options of a chain": lambda t: chain(t.look(x, at=OWN) for x in "ab").apply_async(**CHOSEN),
        "with options of a group": lambda t: group(t.look(x, at=OPTIONS) for x in "ab").apply_async(**CHOSEN),
        "with options of a chord": lambda t: chord([t.look("a", at=OWN)], t.look("b", at=OWN)).apply_async(**CHOSEN),
        "in a replacement": lambda t: t.swap("a", to=t.look("b", at="id root_id replaced_task_nesting")).delay(),
    },
)
cases(
    "replace",
    {
        "by a task": lambda t: (t.swap("a", to=t.step("b", 1)) | t.step("c")).delay(),
        "by a chain": lambda t: (t.swap("a", to=chain(steps(t, "bc"))) | t.step("d")).delay(),
        "by a group": lambda t: (t.swap("a", to=group(steps(t, "bc"))) | t.step("d")).delay(),
        "by a chord": lambda t: t.swap("a", to=chord(steps(t, "bc"), t.step("d"))).delay(),
        "twice": lambda t: t.swap("a", to=t.swap("b", to=t.flaky("c"))).delay(),
        "in a header": lambda t: chord([t.swap("a", to=group(steps(t, "bc"))), t.step("d")], t.step("e")).delay(),
        "by a failure": lambda t: (t.swap("a", to=t.fail("b")) | t.step("c")).delay(),
    },
)


@case
def replace_by_an_empty_chain(t):
    result = t.swap("a", to=chain()).delay()
    yield
    return attempt(result.get)


# ---------------------------------------------------------------------------------------------------------------- links

CALLBACKS = {
    "of a task": lambda t: t.step("a").apply_async(link=[t.step("b", 1), t.step("c").set(immutable=True)]),
    "of a callback": lambda t: linked(t.step("a"), linked(t.step("b"), t.step("c"))).delay(),
    "that is a chain": lambda t: t.step("a").apply_async(link=chain(steps(t, "bc"))),
    "that is a group": lambda t: t.step("a").apply_async(link=group(steps(t, "bc"))),
    "that fails": lambda t: t.step("a").apply_async(link=t.fail("b").on_error(t.tell("c")), link_error=t.tell("d")),
    "of a failure": lambda t: t.fail("a").apply_async(link=t.step("b")),
    "of a retry": lambda t: t.flaky("a", queue="other").apply_async(link=t.step("b"), link_error=t.tell("c")),
    "of a replacement": lambda t: t.swap("a", to=chain(steps(t, "bc"))).apply_async(link=t.step("d")),
    "of a step": lambda t: (linked(t.step("a"), t.step("b")) | t.step("c")).delay(),
    "of a chain": lambda t: linked(chain(steps(t, "ab")), t.step("c")).delay(),
    "of a group": lambda t: linked(group(steps(t, "ab")), t.step("c")).delay(),
    "of a chord, and of its call": lambda t: linked(SHAPES["a chord"](t), t.step("e")).apply_async(link=t.step("f")),
    "that the task drops": lambda t: t.drop("a", name="callbacks").apply_async(link=t.step("b")),
}
cases("callback", CALLBACKS)

#: Each gets two errbacks: one for an id, and one for an exception.
FAILURES = {
    "a task": lambda t: t.fail("x"),
    "nothing": lambda t: SHAPES["a group in a chain"](t),
    "the last retry": lambda t: t.flaky("a", failures=9),
    "the last retry in another queue": lambda t: t.flaky("a", failures=9, queue="other"),
    "a replacement": lambda t: t.swap("a", to=t.fail("x")),
    "a step of a replacement": lambda t: t.swap("a", to=chain(steps(t, "xb"))),
    "a member of a replacement": lambda t: t.swap("a", to=group(steps(t, "xb"))),
    "a header of a replacement": lambda t: t.swap("a", to=chord(steps(t, "xb"), t.step("c"))),
    "a soft time limit": lambda t: t.outlast("a").set(soft_time_limit=1),
    "a step": lambda t: chain(steps(t, "axb")),
    "a step of an inner chain": lambda t: chain(t.step("a"), chain(steps(t, "xb"))),
    "two members": lambda t: group(t.fail("x"), t.step("a"), t.fail("y")),
    "a step of a member": lambda t: group(chain(steps(t, "xa")), t.step("b")),
    "a header": lambda t: chord(steps(t, "axb"), t.step("c")),
    "two members of a header": lambda t: chord([t.fail("x"), t.fail("y")], t.step("c")),
    "a body": lambda t: chord(steps(t, "ab"), t.fail("x")),
    "a step of a body": lambda t: chord(steps(t, "ab"), chain(steps(t, "xc"))),
    "a step of a header": lambda t: chord([chain(steps(t, "xa")), t.step("b")], t.step("c")),
    "a group in a chain": lambda t: t.step("a") | group(steps(t, "xb")) | t.step("c"),
    "a step before a group": lambda t: t.fail("x") | group(steps(t, "ab")) | t.step("c"),
    "a step after a chord": lambda t: chain(chord(steps(t, "ab"), t.step("c")), t.fail("x")),
}


def with_errbacks(build):
    def send(t):
        result = build(t).on_error(t.tell("id")).on_error(t.report("exception")).delay()
        t.labels[result.id] = "last"

    return send


for name, build in FAILURES.items():
    case(with_errbacks(build), f"errback: {name}")
cases(
    "errback",
    {
        "that is immutable": lambda t: t.fail("x").on_error(t.step("a", 1).set(immutable=True)).delay(),
        "of another step": lambda t: (t.fail("x") | t.step("a").on_error(t.tell("b"))).delay(),
        "of a task that has expired": lambda t: t.step("a").apply_async(expires=PAST, link_error=t.tell("b")),
    },
)


@case
def errbacks_of_a_chord_its_parts_and_its_call(t):
    flow = chord([t.fail("x").on_error(t.report("member")), t.step("a")], t.step("b").on_error(t.report("body")))
    t.label(flow.on_error(t.report("chord")).apply_async(link_error=t.report("call")), "b")


# ------------------------------------------------------------------------------------------------ intended differences


@differs(
    celery=[None, {"a": [[]], "b": [["a()"]], "c": [["b(a())"]]}],
    dhara=[None, {"a": [[]], "b": [["a()"]], "c": [[["b(a())"]]]}],
    warning="has one member",
)
def a_group_of_one_in_a_chain(t):
    (t.step("a") | group(t.step("b")) | t.step("c")).delay()


@differs(celery=[["SUCCESS", "PENDING"], {"a": [[]]}], dhara=[["SUCCESS", "REVOKED"], {"a": [[]]}])
def a_step_behind_a_dropped_chain(t):
    last = (t.drop("a", name="chain") | t.step("b")).delay()
    yield
    return last.parent.state, last.state


@differs(celery=[["PENDING", "PENDING"], {"a": [[]]}], dhara=[["REVOKED", "REVOKED"], {"a": [[]]}])
def a_step_behind_ignore(t):
    last = (t.throw("a", kind="Ignore") | t.step("b")).apply_async(link_error=t.tell("c"))
    yield
    return last.parent.state, last.state


@differs(celery=["raises ChordError", {"a": [[]], "x": [[]]}], dhara=["raises ValueError", {"a": [[]], "x": [[]]}])
def get_of_a_chord_with_a_failed_member(t):
    result = chord(steps(t, "ax"), t.step("b")).delay()
    yield
    return attempt(celery.current_app.AsyncResult(result.id).get)


@differs(
    celery=[None, {"a": [[]], "b": [["a()"]]}], dhara=[None, {"a": [[]], "b": [["a()"]]}], warning="counts from now"
)
def expires_of_a_later_step(t):
    (t.step("a") | t.step("b").set(expires=600)).delay()


@differs(celery=[None, {"a": ["<b>", "<b>"]}], dhara=[None, {"a": ["<b>"]}])
def the_errback_of_a_hard_time_limit(t):
    t.label(t.outlast("b").apply_async(time_limit=1, link_error=t.tell("a")), "b")


@differs(celery=[None, {"a": ["1?", "2?"], "b": [[None]] * 3}], dhara=[None, {"a": ["1?", "2?"], "b": [[None]]}])
def a_chain_after_several_retries_in_one_run(t):
    (t.mail("a", ["1?", "2?"]) | t.step("b")).delay()
