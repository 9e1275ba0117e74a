"""The decorators with which a module of `capabilities/` joins the profile, and all that they have registered.

The checker imports these modules for their rules, also in the process of pytest. So functions become tasks only in the
processes of a run: elsewhere their schedules and followers would change other tests.
"""

import os
import pkgutil
from collections import defaultdict
from importlib import import_module

import django_dhara
from tests.chaos.mixed import capabilities
from tests.chaos.mixed.records import recorded

IS_IN_A_RUN = "CHAOS" in os.environ
#: Seconds for which workers keep finished tasks. Operators prune sooner.
RETENTION = {"COMPLETED": 1, "CANCELED": 3, "DEAD": 3, "KEYED": 3}

#: The options of each function, by its path. The rules for limits and `atomic` apply to every function that has them.
OPTIONS = {}
#: By role: the weight of each action.
ACTIONS = defaultdict(dict)
#: By phase: the functions to call.
HOOKS = defaultdict(list)
#: The name of each rule, by its function.
RULES = {}
CAUSES = []
#: By name: the function that counts it, and how often it is expected in a minute.
OCCURRENCES = {}


def load():
    for module in pkgutil.iter_modules(capabilities.__path__):
        import_module(f"{capabilities.__name__}.{module.name}")


def function(**options):
    """Like `@task`, for a function that takes the context and keyword arguments. Its runs are recorded."""

    def declare(body):
        OPTIONS[path_of(body)] = options
        if not IS_IN_A_RUN:
            return body
        is_atomic = options.get("atomic", False)
        return django_dhara.task(takes_context=True, **options)(recorded(body, is_atomic=is_atomic))

    return declare


def path_of(declared):
    """The name of a function in the task table."""
    body = getattr(declared, "func", declared)
    return f"{body.__module__}.{body.__name__}"


def on(*what):
    """Like `django_dhara.on`."""
    return django_dhara.on(*what) if IS_IN_A_RUN else lambda body: body


def action(role, weight):
    """Something that a "user" or an "operator" does again and again. The function takes an `Actor`."""
    return _registering(lambda act: ACTIONS[role].update({act: weight}))


def hook(phase):
    """Something to do once: at the "close" of the load, so that all tasks can end, or at the "end" of the run."""
    return _registering(HOOKS[phase].append)


def rule(name):
    """A function of the evidence that yields a tuple for each violation: a text, and the records that show it."""
    return _registering(lambda check: RULES.update({check: name}))


def cause(explains):
    """A function of the evidence and of a version: is there a good reason why this run failed or task was canceled?"""
    CAUSES.append(explains)
    return explains


def occurrence(name, floor):
    """A function of the evidence that counts how often something happened. `floor`: how often it must in a minute."""
    return _registering(lambda count: OCCURRENCES.update({name: (count, floor)}))


def _registering(register):
    def decorate(body):
        register(body)
        return body

    return decorate
