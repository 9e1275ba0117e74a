"""Each public name of the installed Celery exists here, or its error says what to use instead."""

import inspect
from datetime import UTC, datetime, timedelta
from importlib import import_module
from itertools import product
from pathlib import Path
from zoneinfo import ZoneInfo

import pytest

from django_dhara.contrib.celery._unmapped import UNSUPPORTED
from django_dhara.contrib.celery.app.settings import Settings

pytestmark = [pytest.mark.slow, pytest.mark.peers]

OURS = "django_dhara.contrib.celery"


@pytest.fixture(autouse=True)
def celery():
    return pytest.importorskip("celery")


@pytest.fixture
def paths(celery):
    """The public modules, such as "" and ".app.task". Most are not imported, because they need other libraries."""
    root = Path(celery.__file__).parent
    files = [file.relative_to(root).with_suffix("").parts for file in root.rglob("*.py")]
    found = {"".join(f".{part}" for part in parts if part != "__init__") for parts in files}
    return sorted({path for path in found if "._" not in path} | {"._state"})


@pytest.fixture
def modules(paths):
    """Pairs of Celery's module and ours, for the modules that exist in both."""
    both = [path for path in paths if not failure(import_module, OURS + path)]
    return [(import_module("celery" + path), import_module(OURS + path)) for path in both]


@pytest.fixture
def objects():
    """An object of each public class: Celery's and ours."""
    return list(zip(examples("celery"), examples(OURS), strict=True))


def examples(package):
    root, result, schedules = (import_module(package + path) for path in ("", ".result", ".schedules"))
    app = root.Celery(set_as_current=False, broker="memory://", backend="cache+memory://")
    task = app.task(name="walk", shared=False, lazy=False)(public)
    call, one = task.s([]), app.AsyncResult("id")
    return [
        *(app, app.conf, app.control, app.control.inspect(), task, task.request, root.signals.task_prerun),
        *(call, call | call, root.group(call, call), root.chord([call], call)),
        *(one, result.EagerResult("id", 1, "SUCCESS"), result.ResultSet([]), app.GroupResult("id", [])),
        *(schedules.crontab(), schedules.schedule(1)),
    ]


def public(names):
    return [name for name in names if not name.startswith("_")]


def failure(function, *args):
    try:
        function(*args)
    except (ImportError, AttributeError) as error:
        return str(error)
    return None


def is_bare(message):
    return message and not message.partition(UNSUPPORTED)[2]


def lookup(thing, name):
    """Like `getattr`, but without evaluating properties, since those of results query the database."""
    missing = object()
    found = inspect.getattr_static(thing, name, missing)
    return getattr(thing, name) if found is missing else found


def test_each_celery_module_exists_or_has_advice(paths):
    assert len(paths) > 100
    assert [path for path in paths if is_bare(failure(import_module, OURS + path))] == []


def test_each_exported_name_exists_or_has_advice(modules):
    lines = [
        f"from {ours.__name__} import {name}"
        for theirs, ours in modules
        for name in public(getattr(theirs, "__all__", ()))
    ]
    assert len(lines) > 200
    assert [line for line in lines if is_bare(failure(exec, line, {}))] == []


def test_each_attribute_exists_or_has_advice(objects):
    pairs = [(ours, name) for theirs, ours in objects for name in public({*dir(type(theirs)), *vars(theirs)})]
    assert len(pairs) > 500
    assert sorted(f"{type(ours).__name__}.{name}" for ours, name in pairs if is_bare(failure(lookup, ours, name))) == []


def test_each_class_method_exists_or_has_advice(objects):
    pairs = [
        (type(ours), name)
        for theirs, ours in objects
        for name in public(dir(type(theirs)))
        if isinstance(inspect.getattr_static(type(theirs), name), classmethod) and name not in vars(dict)
    ]
    assert len(pairs) > 10
    assert [f"{cls.__name__}.{name}" for cls, name in pairs if is_bare(failure(getattr, cls, name))] == []


def test_each_setting_is_readable_or_has_advice(app):
    names = import_module("celery.app.defaults").DEFAULTS
    assert len(names) > 100
    assert [name for name in names if is_bare(failure(getattr, app.conf, name))] == []


def test_each_keyword_argument_is_accepted_or_explicitly_rejected(modules, objects):
    pairs = [(*both, name) for both in modules for name in public(getattr(both[0], "__all__", ()))]
    pairs += [(*both, name) for both in objects for name in public(dir(type(both[0])))]
    functions = [
        (getattr(ours, name), getattr(theirs, name))
        for theirs, ours, name in pairs
        if not failure(lookup, ours, name) and is_function(ours, name) and is_function(theirs, name)
    ]
    functions += [(type(ours), type(theirs)) for theirs, ours in objects if not isinstance(ours, Settings)]
    functions = [(ours, theirs) for ours, theirs in functions if ours.__module__.startswith(OURS)]
    assert len(functions) > 200
    assert sorted({f"{ours.__qualname__}({name})" for ours, theirs in functions for name in lacks(ours, theirs)}) == []


def is_function(thing, name):
    found = inspect.getattr_static(thing, name, None)
    if inspect.isclass(found):
        return inspect.isfunction(found.__init__)
    return inspect.isfunction(found) or isinstance(found, (classmethod, staticmethod))


def lacks(ours, theirs):
    """The keywords that Celery's function takes, and that ours neither takes nor refuses by name."""
    try:
        own, wanted = inspect.signature(ours).parameters, inspect.signature(theirs).parameters
    except ValueError:  # an exception without an __init__ of its own
        return []
    if any(each.kind == each.VAR_KEYWORD for each in own.values()):
        return []
    handled = getattr(ours.__init__ if inspect.isclass(ours) else ours, "celery_keywords", {})
    named = [name for name, each in wanted.items() if each.kind in (each.POSITIONAL_OR_KEYWORD, each.KEYWORD_ONLY)]
    return [name for name in public(named) if name not in own and name not in handled]


BERLIN = ZoneInfo("Europe/Berlin")
MOMENTS = [
    datetime(2026, 2, 27, 23, 10, 5, tzinfo=BERLIN),
    datetime(2026, 3, 28, 12, 0),
    datetime(2026, 7, 1, tzinfo=UTC),
]
SCHEDULES = [
    ("crontab", ("*/15",)),
    ("crontab", (30, 4, "mon")),
    ("crontab", (0, 9, "fri", 13)),
    ("crontab", (0, 0, "*", 31)),
    ("schedule", (90,)),
    ("schedule", (90, True)),
    ("schedule", (5400, True)),
    ("schedule", (timedelta(days=2),)),
    ("schedule", (timedelta(days=2), True)),
]


@pytest.mark.parametrize(("kind", "args"), SCHEDULES, ids=str)
def test_schedules_calculate_the_same_times(kind, args):
    def answers(package):
        app = import_module(package).Celery(set_as_current=False)
        app.conf.timezone = "Europe/Berlin"
        for last, later in product(MOMENTS, (timedelta(seconds=20), timedelta(days=40, seconds=7))):
            now = last + later
            times = getattr(import_module(f"{package}.schedules"), kind)(*args, nowfun=lambda now=now: now, app=app)
            yield times.remaining_estimate(last), tuple(times.is_due(last))

    assert list(answers(OURS)) == list(answers("celery"))


@pytest.mark.parametrize(
    ("path", "calls"),
    [
        ("states.precedence", [("SUCCESS",), ("PENDING",), ("REJECTED",), ("OWN",)]),
        ("utils.functional.maybe_list", [(None,), ("ab",), ({"a": 1},), ((1,),), (1,)]),
        ("utils.time.humanize_seconds", [(0,), (0.5, "in", " ", "now", True), (1,), (59.999,), (90,), (200_000,)]),
        ("utils.time.maybe_iso8601", [("",), ("2026-01-02T03:04:05Z",), (MOMENTS[0],)]),
        ("utils.time.maybe_make_aware", [*product(MOMENTS, (None, BERLIN), (True, False))]),
        ("utils.time.maybe_timedelta", [(1.5,), (None,), (timedelta(1),)]),
        ("utils.time.rate", [(None,), (3,), ("2",), ("2/s",), ("90/m",), ("1.5/h",)]),
        ("utils.time.to_utc", [(MOMENTS[1],)]),
    ],
)
def test_helpers_return_the_same(path, calls):
    module, _, name = path.rpartition(".")
    theirs, ours = (getattr(import_module(f"{package}.{module}"), name) for package in ("celery", OURS))
    assert [ours(*args) for args in calls] == [theirs(*args) for args in calls]
