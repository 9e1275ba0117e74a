"""The static types agree with what happens at run time."""

import ast
import inspect
from typing import get_args, get_origin

import pytest

from django_dhara import Call, Context, Task, TaskResult, enqueue_many, task
from django_dhara.tasks import static_types
from django_dhara.testing import run_all

pytestmark = pytest.mark.oldest


@task
def double(number: int) -> int:
    return 2 * number


@task
def add_up(first: int, others: list[int]) -> int:
    return first + sum(others)


@task(takes_context=True)
def describe(context: Context, outcome: TaskResult[int]) -> list[object]:
    return [isinstance(context, Context), isinstance(outcome, TaskResult), outcome.return_value]


def test_the_classes_take_type_arguments():
    for annotation, cls in ((Task[[int], str], Task), (Task[..., str], Task), (TaskResult[str], TaskResult)):
        assert (get_origin(annotation), get_args(annotation)[-1]) == (cls, str)
        assert annotation in get_args(annotation | None)
    assert get_args(Call[str]) == (str,)


def test_the_typed_options_are_those_of_the_decorator():
    [options] = ast.parse(inspect.getsource(static_types.TaskOptions)).body
    typed = {each.target.id: ast.unparse(each.annotation) for each in options.body[1:]}
    parameters = inspect.signature(task).parameters
    assert typed == {name: parameters[name].annotation for name in parameters.keys() - {"function", "takes_context"}}


def test_a_result_as_an_argument_arrives_as_its_value(db):
    others = enqueue_many(double.bind(number) for number in (2, 3))
    total = add_up.enqueue(double.enqueue(1).as_argument(), [each.as_argument() for each in others])
    run_all()
    assert total.wait() == 12


def test_a_function_receives_the_exported_classes(db):
    result = describe.using(when="ended").enqueue(double.enqueue(1))
    run_all()
    assert result.wait() == [True, True, 2]
