"""Cases with single tasks: values, errors, requests, retries, hooks and results."""

import json
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path

from django.core import checks

from tests.contrib.celery.differential import tasks
from tests.contrib.celery.differential.project import app, celery, exceptions, results, schedules, signals
from tests.contrib.celery.differential.runner import attempt, case, cases, differs, seen, until

chain, chord, group = celery.chain, celery.chord, celery.group
PLACE = "id parent_id root_id correlation_id"
OPTIONS = "delivery_info.routing_key delivery_info.priority headers.shop time_limit soft_time_limit"
CHOSEN = {"queue": "other", "priority": 3, "headers": {"shop": "acme"}, "time_limit": 600, "soft_time_limit": 500}
PAST = datetime(2020, 1, 1, tzinfo=UTC)

cases(
    "call",
    {
        "delay": lambda t: tasks.step.delay(1, "two", zebra=1, b=2, apple=3, tag=t.tag("a")),
        "by name": lambda t: app.send_task("step", [1], {"tag": t.tag("a")}),
        "a signature by name": lambda t: celery.signature("step", [1], {"tag": t.tag("a")}).delay(0),
        "partial arguments": lambda t: t.step("a", 2, x=1).delay(1, x=2, y=3),
        "an immutable signature": lambda t: t.step("a", 2).set(immutable=True).delay(1, x=2),
        "a clone": lambda t: t.step("a", 3).clone([2]).delay(1),
        "other arguments": lambda t: t.step("a", 3).replace(args=[4]).delay(),
        "countdown": lambda t: t.look("a", at="eta expires").apply_async(countdown=0.2, expires=600),
        "eta": lambda t: t.look("a", at="eta").apply_async(eta=datetime.now(UTC) + timedelta(seconds=0.2)),
        "expired": lambda t: t.step("watched").apply_async(expires=PAST),
        "a chosen id": lambda t: t.look("a", at=PLACE).apply_async(task_id="order-7"),
        "the plain request": lambda t: t.look(
            "a", at=f"{PLACE} task args retries group eta expires chain callbacks called_directly is_eager time_limit"
        ).delay(1),
        "options in the request": lambda t: t.look("a", at=f"{OPTIONS} shop properties.priority").apply_async(**CHOSEN),
        "from a task": lambda t: t.send("a", calls=[t.send("b", calls=[t.look("c", at=PLACE)])]).delay(),
        "directly in a task": lambda t: t.direct("a", call=t.look("b", at="id called_directly")).delay(),
        "a retry in the first direct call of itself": lambda t: t.pages("a", 1, failing=2).delay(),
        "a retry in the second direct call of itself": lambda t: t.pages("a", 1, failing=3).delay(),
        "a state that outlasts Ignore": lambda t: t.park("a", state="WAITING").delay(),
        "rejected into the queue": lambda t: t.bounce("a").delay(),
        "a soft time limit that is caught": lambda t: t.outlast("a", catch=True).apply_async(soft_time_limit=1),
    },
)
for kind in ("ordered", "typed", "converted"):
    cases(
        f"{kind} values",
        {
            "as an argument": lambda t, kind=kind: t.echo("a", tasks.VALUES[kind]()).delay(),
            "through a chain": lambda t, kind=kind: (t.give("a", kind=kind) | t.echo("b")).delay(),
            "through a chord": lambda t, kind=kind: chord([t.give("a", kind=kind), t.step("b")], t.echo("c")).delay(),
        },
    )
ERRORS = {
    "KeyError": ["k"],
    "ValueError": [],
    "OSError": [2, "gone"],
    "Declined": [{"card": ["expired"], "at": 1}, 402],
}
cases("error", {kind: lambda t, kind=kind: t.throw("a", kind=kind, arguments=ERRORS[kind]).delay() for kind in ERRORS})
cases(
    "retry",
    {
        "until it succeeds": lambda t: t.flaky("a", 1, failures=2).delay(),
        "until none is left": lambda t: t.flaky("a", failures=9).delay(),
        "beyond the limit of the task": lambda t: t.flaky("a", failures=4, max_retries=5).delay(),
        "with other args": lambda t: t.change("a", 1, 2, to={"args": [3]}).delay(),
        "with a keyword for a positional": lambda t: t.change("a", 1, to={"kwargs": {"first": 2}}).delay(),
        "keeps the request": lambda t: t.look("a", at=f"id root_id {OPTIONS}", retry={}).apply_async(**CHOSEN),
        "in another queue": lambda t: t.look("a", at=f"id root_id {OPTIONS}", retry=CHOSEN).apply_async(queue="first"),
        "for each item": lambda t: t.mail("a", ["1?", "2", "3?", "4", "5?"]).delay(),
        "automatic": lambda t: t.automatic("a").delay(),
        "automatic, with an exception": lambda t: t.automatic("a", kind="KeyError").delay(),
        "automatic, ended by the function": lambda t: t.give_up("a").delay(),
    },
)
ENDS = ("success", "failure", "retry", "replace")
cases("hooks", {end: lambda t, end=end: t.hooked("a", end).delay() for end in ENDS})


@case
def hooks_of_ignore(t):
    t.hooked("a", "ignore").delay()


@case
def retry_without_an_exception(t):
    result = t.insist("a").delay()
    yield
    return result.state, attempt(result.get)


@case
def retry_after_the_expiry(t):
    """On a busy machine the first run can expire too, so the runs are not recorded for this case."""
    yield
    result = tasks.flaky.apply_async(kwargs={"tag": ["", "a"], "countdown": 1}, expires=1)
    yield
    return result.state


@case
def wrong_arguments(t):
    for args in ((), (1, 2)):
        with suppress(TypeError):
            return tasks.echo.delay(*args, tag=t.tag("a"))
    return "refused"


@case
def signals_of_a_call(t):
    heard = []

    def announce(signal, sender, headers, body, routing_key, **named):
        heard.append([signal.name, sender, headers["task"], headers["id"], body[0], routing_key])
        headers["shop"] = "acme"

    for signal in (signals.before_task_publish, signals.after_task_publish):
        signal.connect(announce)
    t.look("a", 1, at="shop").apply_async(queue="other")
    for signal in (signals.before_task_publish, signals.after_task_publish):
        signal.disconnect(announce)
    return heard


@case
def an_app_that_overrides_send_task(t):
    original = app.send_task
    app.send_task = lambda *args, **options: original(*args, **options | {"headers": {"shop": "acme"}})
    t.look("a", at="shop").delay()
    del app.send_task
    return tasks.look.__class__.app.conf.task_default_queue


@case
def crontab_with_its_own_clock(t):
    nightly = schedules.crontab(minute=0, hour=3, nowfun=lambda: datetime(2030, 1, 2, 12, tzinfo=UTC), app=app)
    return [tuple(nightly.is_due(datetime(2030, 1, day, 6, tzinfo=UTC))) for day in (1, 2)]


# -------------------------------------------------------------------------------------------------------------- results


@case
def reading_results(t):
    good, bad, heard = t.step("a").delay(), t.fail("b").delay(), []
    yield
    good.get(callback=lambda *args: heard.append(args))
    return [
        [each.ready(), each.successful(), each.failed(), each.get(propagate=False), attempt(each.get), each.ignored]
        for each in (good, bad, app.AsyncResult(good.id))
    ], [heard, good.traceback, bad.traceback.splitlines()[-1], bool(good.date_done.tzinfo)]


@case
def an_unknown_id(t):
    result = app.AsyncResult("nobody")
    with suppress(exceptions.TimeoutError):
        return result.get(timeout=0.01)
    return seen(result), result.ready(), result.children


@case
def forgetting(t):
    result = t.step("a").delay()
    yield
    result.forget()
    return seen(app.AsyncResult(result.id))


@case
def reading_a_group(t):
    result = group(t.step("a"), t.fail("b"), t.step("c")).delay()
    yield
    both = app.ResultSet([result[0], result[2]])
    counts = [len(result), result.ready(), result.successful(), result.failed(), result.completed_count()]
    return counts, result.get(propagate=False), attempt(result.get), both.join()


@case
def results_as_tuples(t):
    flows = [t.step("a"), t.step("b") | t.step("c"), group(t.step("d"), t.step("e") | t.step("f"))]
    flows.append(chord([t.step("g"), t.step("h")], t.step("i")))
    stored = json.loads(json.dumps([each.delay().as_tuple() for each in flows]))
    yield
    return stored, [[seen(each), seen(each.parent)] for each in map(results.result_from_tuple, stored)]


@case
def children(t):
    calls = [t.step("b"), group(t.step("c"), t.step("d")), t.step("e")]
    parent, first = t.send("a", calls=calls).delay(), (t.step("f") | t.step("g")).delay().parent
    yield
    return [[seen(child) for child in each.children] for each in (parent, first)]


@case
def children_of_detached_calls_and_of_a_header(t):
    calls = [t.step("b").set(add_to_parent=False), t.step("c")]
    parent = t.send("a", calls=calls).delay()
    first = (t.step("d") | t.step("e").set(add_to_parent=False)).delay().parent
    header = (group(t.step("f"), t.step("g")) | t.step("h")).delay().parent
    yield
    return [[seen(child) for child in each.children] for each in (parent, first, *header.results)]


@case
def frozen_ids(t):
    flows = [t.step("a"), t.step("b") | t.step("c"), chord([t.step("d"), t.step("e")], t.step("f"))]
    flows.append(group(t.step("g"), t.step("h")))
    frozen = [each.freeze() for each in flows]
    is_kept = [each.delay().id == result.id for each, result in zip(flows, frozen, strict=True)]
    yield
    return is_kept, flows[1].id, [seen(each) for each in frozen]


@case
def progress(t):
    yield  # the worker has a free process now
    result = t.hold("a", state="PROGRESS").delay()
    until(lambda: result.state == "PROGRESS")
    during, active = seen(result), app.control.inspect(timeout=60, limit=1).query_task(result.id)
    Path(t.name).touch()
    return during, [each[result.id][0] for each in active.values()], result.get(), ~t.step("b")


@case
def revoking(t):
    yield
    result = (t.hold("a") | t.step("watched")).delay()
    app.control.revoke(result.id, reply=True, limit=1, timeout=60)
    Path(t.name).touch()
    yield
    return result.state, attempt(result.get)


# ------------------------------------------------------------------------------------------------ intended differences


@differs(celery=[None, {"a": [[]]}], dhara=["a()", {"a": [[]]}], warning="ignore_result")
def an_ignored_result(t):
    result = t.step("a").apply_async(ignore_result=True)
    yield
    return result.get()


@differs(celery=["PENDING", {"a": [[]]}], dhara=["STARTED", {"a": [[]]}], logs="track_started")
def started_without_track_started(t):
    yield
    result = t.hold("a").delay()
    t.wait_for("a")
    state = result.state
    Path(t.name).touch()
    return state


@differs(celery=[["raises ValueError", []], {}], dhara=[["SUCCESS", ["dhara.W131"]], {"a": [[]]}])
def a_soft_limit_above_the_hard_one(t):
    result = attempt(t.too_soft("a").delay)
    yield
    return getattr(result, "state", result), [each.id for each in checks.run_checks() if "too_soft" in each.msg]


@differs(celery=[None, {"a": [0, 1, 1]}], dhara=[None, {"a": [0, 1]}])
def a_retry_that_is_caught_and_retried(t):
    t.retry_twice("a").delay()


@differs(
    celery=[["FAILURE", "raises EncodeError", "raises EncodeError"], {"a": [[]]}],
    dhara=[["SUCCESS", "raises ResultMissing", "raises Discard"], {"a": [[]]}],
)
def a_result_that_is_not_json(t):
    last = (t.give("a", kind="complex") | t.measure("b")).delay()
    yield
    return last.parent.state, attempt(last.parent.get), attempt(last.get)


@differs(
    celery=[["SUCCESS", 1_100_000, None], {"a": [[]], "b": [1_100_000]}],
    dhara=[["SUCCESS", "raises ResultMissing", "raises Discard"], {"a": [[]]}],
)
def a_result_over_a_megabyte(t):
    last = (t.give("a", kind="large") | t.measure("b")).delay()
    yield
    return last.parent.state, attempt(lambda: len(last.parent.get())), attempt(last.get)
