"""The errors for Celery names that the package lacks, and the small helpers that it provides."""

import copy
import inspect
import pickle
import pydoc
import subprocess
import sys
from importlib import import_module
from importlib.util import find_spec
from unittest import mock

import pytest
from django.utils.autoreload import iter_modules_and_files
from django.utils.module_loading import module_has_submodule

from django_dhara.contrib import celery
from django_dhara.contrib.celery import Task, canvas, states, utils
from django_dhara.contrib.celery._missing import ATTRIBUTE_HINTS, MODULE_HINTS
from django_dhara.contrib.celery._unmapped import UNSUPPORTED
from django_dhara.contrib.celery.contrib.django.task import DjangoTask
from django_dhara.contrib.celery.utils.dispatch import Signal

pytestmark = pytest.mark.thorough

OURS = celery.__name__


@pytest.mark.parametrize(
    ("line", "kind", "ending"),
    [
        ("import {}.events.state", ModuleNotFoundError, "`manage.py dhara_top`."),
        ("from {}.contrib.abortable import AbortableTask", ModuleNotFoundError, "self.request.dhara.canceled."),
        ("from {} import beat", ImportError, "import them from django-celery-beat."),
        ("from {}.canvas import StampingVisitor", ImportError, "self.request.headers."),
        ("from {}.utils.log import mlevel", ImportError, "logging.getLevelNamesMapping()."),
        ("import {} as celery; celery.__version__", AttributeError, "Use django_dhara.__version__."),
        ("import {}.shedules", ModuleNotFoundError, "shedules'. Did you mean 'schedules'?"),
        ("from {} import shared_tasks", ImportError, "celery'. Did you mean 'shared_task'?"),
        ("from {} import states; states.SUCESS", AttributeError, "'SUCESS'. Did you mean 'SUCCESS'?"),
        ("from {}.states import banana", ImportError, f"cannot import name 'banana' from '{OURS}.states'."),
    ],
)
def test_a_failed_import_says_what_to_use(line, kind, ending):
    with pytest.raises(kind) as caught:
        exec(line.format(OURS), {})
    assert caught.type is kind
    assert str(caught.value).endswith(ending)


def test_the_import_error_has_advice_even_in_a_module_with_hundreds_of_names():
    code = "".join(f"name{number} = 1\n" for number in range(300)) + f"from {OURS}.canvas import StampingVisitor"
    with pytest.raises(ImportError, match=UNSUPPORTED):
        exec(code, {})


STAND_IN = """
from importlib.util import find_spec
from django_dhara.contrib.celery import stand_in_for_celery
stand_in_for_celery()
assert find_spec("celery.events") is None
try:
    import celery.events.state
except ModuleNotFoundError as error:
    print(error.name, error)
"""


def test_the_import_error_has_advice_when_importing_through_the_stand_in():
    printed = subprocess.check_output([sys.executable, "-c", STAND_IN], text=True)
    assert printed.startswith(f"celery.events No module named 'celery.events'. {UNSUPPORTED}")


def test_other_packages_keep_their_errors():
    with pytest.raises(ModuleNotFoundError, match=r"^No module named 'django_dhara.contrib.sentri'$"):
        import_module("django_dhara.contrib.sentri")


def test_introspection_treats_missing_names_as_absent():
    assert (hasattr(canvas, "StampingVisitor"), getattr(celery, "events", None)) == (False, None)
    assert (find_spec(f"{OURS}.events"), module_has_submodule(celery, "events")) == (None, False)
    assert "StampingVisitor" not in dict(inspect.getmembers(canvas))
    assert inspect.unwrap(canvas) is canvas
    assert "class Signature" in pydoc.render_doc(canvas, renderer=pydoc.plaintext)
    assert [file.name for file in iter_modules_and_files((canvas,), frozenset())] == ["__init__.py"]


def test_a_missing_name_can_be_patched_in():
    with mock.patch(f"{OURS}.canvas.StampingVisitor", "patched", create=True):
        assert canvas.StampingVisitor == "patched"
    with pytest.raises(AttributeError), mock.patch(f"{OURS}.canvas.StampingVisitor"):
        pass
    found = {}
    with mock.patch.dict(sys.modules, {f"{OURS}.events": "patched"}):
        exec(f"from {OURS} import events", found)
    assert found["events"] == "patched"


def test_a_missing_attribute_says_what_to_use(app, add):
    with pytest.raises(AttributeError, match=f"'Celery' object has no attribute 'amqp'. {UNSUPPORTED} .*broker"):
        _ = app.amqp
    with pytest.raises(AttributeError, match=r"'dealy'. Did you mean 'delay'\?$"):
        _ = add.dealy
    with pytest.raises(AttributeError, match=r"'close'\.$"):  # only the app has it in Celery
        _ = add.close


def test_objects_can_be_copied_and_pickled(app, add):
    for each in (add, add.s(1), celery.schedules.crontab(0, app=app), celery.schedules.schedule(5, app=app)):
        assert pickle.loads(pickle.dumps(each)) == copy.deepcopy(each) == each


def test_names_listed_as_missing_do_not_exist():
    classes = {
        name: value
        for module in (
            "app.application",
            "app.control",
            "app.settings",
            "app.task",
            "canvas",
            "result",
            "schedules",
            "signals",
        )
        for name, value in vars(import_module(f"{OURS}.{module}")).items()
    }
    owners = {name: classes.get(name) or import_module(OURS + name.removeprefix("celery")) for name in ATTRIBUTE_HINTS}
    assert [
        (owner, name) for owner in ATTRIBUTE_HINTS for name in ATTRIBUTE_HINTS[owner] if hasattr(owners[owner], name)
    ] == []
    assert [path for path in MODULE_HINTS if find_spec(f"{OURS}.{path}")] == []


def test_a_keyword_of_celery_is_translated_or_refused_by_name(add):
    assert add.AsyncResult(task_id="mine").id == "mine"
    with pytest.raises(TypeError, match=f"argument 'ready_barrier'. {UNSUPPORTED}"):
        celery.result.ResultSet([], ready_barrier=None)


def test_a_missing_setting_says_what_to_use(app):
    with pytest.raises(AttributeError, match=f"'redis_host'. {UNSUPPORTED} .*result backend"):
        _ = app.conf.redis_host
    with pytest.raises(AttributeError, match=r"Did you mean 'timezone'\?$"):
        _ = app.conf.time_zone
    with pytest.raises(KeyError, match="worker_prefetch_multiplier is not set, and has no default in django_dhara"):
        _ = app.conf["worker_prefetch_multiplier"]


def test_maybe_throw_raises_only_if_asked_to(fail):
    assert isinstance(fail.apply().maybe_throw(propagate=False), ValueError)
    with pytest.raises(ValueError, match="no stock"):
        fail.apply().maybe_throw()


def test_a_project_can_make_signals_of_its_own():
    paid = Signal(name="paid", providing_args={"order"})
    receiver = paid.connect(lambda order, **named: order, sender="shop")
    assert (paid.has_listeners("shop"), paid.has_listeners("blog")) == (True, False)
    assert paid.send_robust("shop", order=7) == [(receiver, 7)]


def test_states_compare_by_how_final_they_are():
    ordered = [states.PENDING, states.RETRY, states.STARTED, "OWN", states.FAILURE, states.SUCCESS]
    assert sorted(set(ordered), key=states.state) == ordered
    started = states.state(states.STARTED)
    assert (started > "PENDING", started >= "STARTED", started <= "STARTED", started >= "OWN") == (True,) * 3 + (False,)


def test_helpers_that_projects_import():
    assert list(utils.chunks(range(5), 2)) == [[0, 1], [2, 3], [4]]
    assert DjangoTask is Task
