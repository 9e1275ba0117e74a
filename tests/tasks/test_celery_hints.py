"""Using one of Celery's names raises an error that suggests Dhara's equivalent."""

import copy
import pickle
from datetime import timedelta

import django
import pytest

from django_dhara import task
from django_dhara.errors import ArgumentsError
from django_dhara.results import TaskResult
from django_dhara.run.execution import Context
from django_dhara.tasks import celery_hints
from tests.app.tasks import add

if django.VERSION >= (6, 1):
    from django.tasks import task as django_task

pytestmark = pytest.mark.versions


@pytest.mark.parametrize("one", [add, add.using(run_after=timedelta(minutes=5))], ids=["at once", "later"])
def test_calling_delay_raises_an_error_that_suggests_enqueue(one):
    with pytest.raises(TypeError, match=r"Call enqueue\(\.\.\.\)"):
        one.delay(1, 2)


def test_delay_stays_a_timedelta():
    assert not add.delay
    later = add.using(run_after=timedelta(minutes=5, microseconds=7))
    assert later.delay == timedelta(minutes=5, microseconds=7)
    for same in (pickle.loads(pickle.dumps(later)), copy.copy(later), later.using(priority=3)):
        assert same.delay == later.delay
        with pytest.raises(TypeError, match="enqueue"):
            same.delay()


@pytest.mark.parametrize(
    ("name", "remedy"),
    [("apply_async", "enqueue"), ("s", "bind"), ("si", "bind"), ("retry", "Retry"), ("run", "call")],
)
def test_celery_task_methods_raise_an_error_that_names_the_equivalent(name, remedy):
    with pytest.raises(AttributeError, match=rf"'Task' object has no attribute '{name}'\. .*\b{remedy}\b"):
        getattr(add, name)
    assert not hasattr(add, name)


def test_celery_result_and_context_attributes_raise_an_error_that_names_the_equivalent(dhara_manual):
    with pytest.raises(AttributeError, match=r"no attribute 'get'\. Use wait\("):
        add.enqueue(1, 2).get(timeout=3)
    with pytest.raises(AttributeError, match=r"no attribute 'retry'\. Raise django_dhara.Retry"):
        object.__new__(Context).retry(countdown=3)


def test_other_unknown_attributes_raise_the_usual_error():
    with pytest.raises(AttributeError, match=r"^'Task' object has no attribute 'enqeue'") as caught:
        add.enqeue(1)
    assert (caught.value.name, caught.value.obj) == ("enqeue", add)


def test_celery_options_raise_an_error_that_names_the_equivalent():
    for decorator in [task, *([django_task] if django.VERSION >= (6, 1) else [])]:
        with pytest.raises(TypeError, match=r"has no option 'bind'\. Use takes_context=True"):
            decorator(bind=True)(add.func)
        with pytest.raises(TypeError, match=r"has no option 'max_retries'\. Use max_attempts"):
            decorator(max_retries=3)(add.func)
        with pytest.raises(TypeError, match="unexpected keyword argument 'max_retry'"):
            decorator(max_retry=3)(add.func)
    with pytest.raises(TypeError, match=r"using\(\) has no option 'countdown'\. Call using\(run_after"):
        add.using(countdown=10)


def test_options_among_the_arguments_belong_to_using(dhara_manual):
    with pytest.raises(ArgumentsError, match=r"'countdown'\. Pass options to using\(\)"):
        add.enqueue(1, 2, countdown=10)
    with pytest.raises(ArgumentsError, match=r"unexpected keyword argument 'c'\.$"):
        add.enqueue(1, 2, c=10)


def test_no_remedy_is_given_for_a_name_that_exists():
    for thing in (type(add), TaskResult, Context):
        assert not set(celery_hints._ATTRIBUTE_HINTS[thing.__name__]) & {*dir(thing)}
