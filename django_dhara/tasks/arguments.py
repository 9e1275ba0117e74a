"""Checks that the arguments of a call match the function's signature. Signatures and successful checks are cached."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from inspect import Parameter, Signature
from typing import Any
from weakref import WeakKeyDictionary

from django_dhara.compat import DjangoTask, signature
from django_dhara.errors import ArgumentsError
from django_dhara.tasks.parameters import parameters_of

#: The most forms to remember for one function. With `**kwargs`, they could otherwise grow without limit.
MAX_FORMS = 100
#: Each function's signature, and the forms of the calls that have passed the check. A form is the number of positional
#: arguments, followed by the keyword names.
_signature_cache: WeakKeyDictionary[Callable[..., Any], tuple[Signature, set[tuple[object, ...]]]] = WeakKeyDictionary()
#: Extra validators for functions whose signature does not specify the accepted arguments, such as the functions that
#: `command()` creates.
value_checks: WeakKeyDictionary[Callable[..., Any], Callable[[tuple[Any, ...], Mapping[str, Any]], None]] = (
    WeakKeyDictionary()
)


def bind_arguments(task: DjangoTask, args: tuple[Any, ...], kwargs: Mapping[str, Any], *, values: bool = True) -> None:
    """Check that the function can be called with these arguments.

    Args:
        values: also run the function's entry in `value_checks`, which may import modules.

    Raises:
        ArgumentsError: the arguments do not match. The message names the function, its signature and the parameter.
    """
    cached = _signature_cache.get(task.func)
    if cached is None:
        cached = _signature_cache[task.func] = signature(task.func), set()
    declared, forms = cached
    form = (len(args) + bool(task.takes_context), *kwargs)
    if form in forms:
        return
    context = (None,) if task.takes_context else ()
    try:
        declared.bind(*context, *args, **kwargs)
    except TypeError as error:
        displayed_signature = declared.replace(parameters=[*map(partial(_shown, task), parameters_of(task))])
        misplaced = _MISPLACED_OPTIONS & (kwargs.keys() - displayed_signature.parameters.keys())
        hint = " Pass options to using(), before enqueue()." if misplaced else ""
        raise ArgumentsError(f"{task.module_path}{displayed_signature}: {error}.{hint}") from None
    if check := value_checks.get(task.func):
        if values:
            check(args, kwargs)
    elif len(forms) < MAX_FORMS:
        forms.add(form)


def _shown(task: DjangoTask, parameter: Parameter) -> Parameter:
    from django_dhara.tasks.sensitive import is_secret_parameter

    is_hidden = parameter.default not in (None, parameter.empty) if is_secret_parameter(task, parameter.name) else False
    return parameter.replace(default=...) if is_hidden else parameter


#: Options of django_dhara and Celery that are often passed to `enqueue()` by mistake.
_MISPLACED_OPTIONS = {"countdown", "eta", "idempotency_key", "priority", "queue", "queue_name", "run_after"}
