"""Eager calls that run on both Celery and our package. Run as a script, it prints Celery's outcomes."""

import json
from contextlib import suppress
from datetime import date
from decimal import Decimal
from importlib import import_module
from types import SimpleNamespace


def plus(x, y):
    return x + y


def make_tasks(celery, app, heard):
    class Hooked(celery.Task):
        def __call__(self, *args, **kwargs):
            try:
                return super().__call__(*args, **kwargs)
            finally:
                heard.append("called")

    for hook in ("before_start", "on_success", "on_retry", "on_failure", "after_return"):
        setattr(Hooked, hook, lambda *args, hook=hook: heard.append(hook))

    def throw(name):
        raise getattr(celery.exceptions, name, OSError)(name)

    def again(self, left):
        return self.retry(args=[left - 1], countdown=999) if left else self.request.retries

    def look(self):
        return [self.request.get(name) for name in ("id", "retries", "called_directly", "is_eager", "headers")]

    def show(*args):
        return repr(args)

    def swap(self):
        return self.replace(add.s(1, 2))

    add = app.task(name="add")(plus)
    return SimpleNamespace(
        add=add,
        show=app.task(name="show", base=Hooked)(show),
        throw=app.task(name="throw", base=Hooked)(throw),
        flaky=app.task(name="flaky", base=Hooked, autoretry_for=(OSError,), max_retries=1)(throw),
        again=app.task(name="again", bind=True)(again),
        look=app.task(name="look", bind=True)(look),
        swap=app.task(name="swap", bind=True)(swap),
    )


def make_calls(celery, tasks):
    add, show, throw, look = tasks.add, tasks.show, tasks.throw, tasks.look
    return {
        "values": lambda: show.delay((1,), {2: Decimal("1.0")}, date(2030, 1, 2)),
        "apply does not serialise": lambda: show.apply([{1}]),
        "too few arguments": lambda: add.delay(1),
        "failure": lambda: throw.delay("x"),
        "get of a failure": lambda: throw.delay("x").get(),
        "throw": lambda: throw.apply(["x"], throw=True),
        "ignore": lambda: throw.delay("Ignore"),
        "reject": lambda: throw.delay("Reject"),
        "autoretry": lambda: tasks.flaky.delay("x"),
        "autoretry, called directly": lambda: tasks.flaky("x"),
        "retry": lambda: tasks.again.delay(1),
        "no retry left": lambda: tasks.again.apply([1], retries=3),
        "retry, called directly": lambda: tasks.again(1),
        "request": lambda: look.apply_async(task_id="mine", headers={"a": 1}, countdown=999),
        "run takes no self": lambda: look.run(),
        "a written request": lambda: (look.request.update(id="x"), look(), look.request.update(id=None))[1],
        "replace": lambda: tasks.swap.apply(),
        "chain": lambda: (add.s(1) | add.s(3)).delay(2),
        "failed chain": lambda: (throw.s("x") | show.s()).delay(),
        "group": lambda: celery.group(add.s(1), add.si(2, 2)).delay(5).get(),
        "chord": lambda: celery.chord([add.s(1, 2)])(show.s()),
        "crontab": lambda: sorted(celery.schedules.crontab(hour="21-4/3,*/10").hour),
    }


def outcome(call):
    try:
        value = call()
    except Exception as error:
        return f"raises {'TypeError' if isinstance(error, TypeError) else type(error).__name__}"
    with suppress(AttributeError):
        return f"{value.state} {type(value.result).__name__ if isinstance(value.result, Exception) else value.result}"
    return repr(value)


def report(package):
    celery, heard, found = import_module(package), [], {}
    app = celery.Celery("eager", broker="memory://", backend="cache+memory://", fixups=[])
    for name in ("prerun", "success", "retry", "failure", "postrun"):
        signal = getattr(import_module(f"{package}.signals"), f"task_{name}")
        signal.connect(lambda name=name, **named: heard.append(name), weak=False)
    import_module(f"{package}.schedules")
    for name, call in make_calls(celery, make_tasks(celery, app, heard)).items():
        for propagates in (False, True):
            app.conf.update(task_always_eager=True, task_eager_propagates=propagates)
            heard.clear()
            found[name + ", propagating" * propagates] = f"{outcome(call)}: {' '.join(heard)}"
    return found


if __name__ == "__main__":
    print(json.dumps(report("celery"), indent=2))
