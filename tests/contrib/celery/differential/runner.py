"""Runs all cases concurrently, and writes their outcomes to `report.json`.

A case is a generator. It sends its tasks and yields. Once the worker is idle, the case resumes and returns what it
observed. Its outcome is that value, plus the values that its tasks recorded.
"""

import json
import re
import warnings
from inspect import isgenerator
from pathlib import Path
from time import monotonic, sleep
from traceback import format_exc

from django.conf import settings

from tests.contrib.celery.differential import tasks
from tests.contrib.celery.differential.project import is_idle, name_in_celery, plain, read
from tests.support.polling import TIMEOUT

UUID = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
CASES = {}


def case(function, name=None):
    name = name or function.__name__
    assert name not in CASES
    CASES[name] = function
    return function


def cases(topic, table):
    """A case for each function of the table. It returns a result, which is read at the end."""
    for name, send in table.items():

        def run(t, send=send):
            result = send(t)
            yield
            return seen(result)

        case(run, f"{topic}: {name}")


def differs(**intended):
    """A case that differs on purpose. It states the outcomes on `celery` and on `dhara`, and Dhara's `warning`."""

    def decorate(function):
        function.intended = intended
        return case(function)

    return decorate


class Scene:
    """The `t` of a case. `t.step("a", 1)` is `step.s(1)`, and records its runs under the label "a"."""

    def __init__(self, name):
        self.name, self.labels, self.warnings = name, {}, []

    def __getattr__(self, task):
        return lambda label, *args, **kwargs: getattr(tasks, task).s(*args, **kwargs, tag=self.tag(label))

    def tag(self, label):
        return [self.name, label]

    def label(self, result, label):
        """Assign a label to an id that no run records."""
        self.labels[result.id] = label
        return result

    def records(self):
        return [(label, id_, value) for (name, label), id_, value in read("runs") if name == self.name]

    def wait_for(self, label):
        until(lambda: any(each[0] == label for each in self.records()))

    def outcome(self, returned):
        """Replace each id with the label of the first task that used it, and sort the runs, whose order varies."""
        records = self.records()
        labels = {id_: label for label, id_, _ in reversed(records)} | self.labels

        def labelled(value):
            return json.loads(UUID.sub(lambda id_: f"<{labels.get(id_[0], 'id')}>", json.dumps(plain(value))))

        runs = {}
        for label, value in sorted(((label, labelled(value)) for label, _, value in records), key=json.dumps):
            runs.setdefault(label, []).append(value)
        return [labelled(returned), runs]


def seen(result):
    """The state of a result with its value or exception. For a group, those of its members."""
    if hasattr(result, "results"):
        return [seen(each) for each in result.results]
    return result and [result.state, result.result]


def attempt(function, *args, **kwargs):
    """What a function returns, or the name of what it raises."""
    try:
        return function(*args, **kwargs)
    except Exception as error:
        return f"raises {name_in_celery(error) or type(error).__name__}"


def until(condition):
    end = monotonic() + TIMEOUT
    while not condition():
        assert monotonic() < end
        sleep(0.05)


def steps_of(function, scene):
    try:
        returned = function(scene)
        return (yield from returned) if isgenerator(returned) else returned
    except Exception:  # the other cases go on
        return f"{settings.PACKAGE}: {format_exc()}"


def main():
    scenes = {name: Scene(name) for name in CASES}
    running, returned = {name: steps_of(CASES[name], scene) for name, scene in scenes.items()}, {}
    while running:
        for name, steps in list(running.items()):
            with warnings.catch_warnings(record=True) as caught:
                warnings.simplefilter("always", UserWarning)
                try:
                    next(steps)
                except StopIteration as end:
                    returned[name] = end.value
                    del running[name]
            scenes[name].warnings += [str(each.message) for each in caught if each.category is UserWarning]
        until(is_idle)
    report = {
        name: {"outcome": scene.outcome(returned[name]), "warnings": scene.warnings}
        | getattr(CASES[name], "intended", {})
        for name, scene in scenes.items()
    }
    Path("report.json").write_text(json.dumps(report))
