"""Rules for how workers are started, and for tasks that the workers of another service run."""

from __future__ import annotations

import ast
import re
import sys
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path
from typing import Any

from django.conf import settings

from django_dhara.contrib.celery import _loading, _state, canvas, signals
from django_dhara.contrib.celery._audit.calls import is_in_task
from django_dhara.contrib.celery._audit.module import (
    SENDERS,
    Finding,
    Function,
    Module,
    argument_of,
    is_a,
    keywords_of,
    method_of,
)
from django_dhara.contrib.celery.app import Celery
from django_dhara.contrib.celery.app.task import Task
from django_dhara.tasks import registry, sources

#: Celery sends these before it forks its pool.
_WORKER_SETUP = (signals.celeryd_after_setup, signals.celeryd_init, signals.worker_init)
#: If a module calls one of these when it is imported, all of Celery's children share the result.
_SHARED_BY_FORK_RE = re.compile(
    r"multiprocessing\.(R?Lock|\w*Semaphore|Condition|Event|Barrier|Manager|Pipe|\w*Queue|(Raw)?(Value|Array))"
    r"|tempfile\.(mk[ds]temp|\w*Temporary(File|Directory))"
)
#: Calls that start a thread, or remove what a running task may need.
_STARTUP_EFFECT_RE = re.compile(
    r"(delete(_many|_pattern)?|flushdb|rmtree|unlink|os\.remove|cache\.clear)$|(thread|timer|scheduler|poller).*\.start$",
    re.IGNORECASE,
)
_CELERY_COMMAND_RE = re.compile(r"(?<![a-z_])celery|^(worker|beat)$")
_TEXT_TESTS = ("any", "endswith", "find", "intersection", "match", "search", "startswith")
_STUB_STATEMENT_RE = re.compile(r"pass|\.\.\.|return( None)?|raise .*[Ii]mplemented.*")
_MOVE_IT = "If another project runs it, move that one to this database too."


def check_worker_setup(module: Module, node: ast.Attribute) -> Iterator[Finding]:
    if node.attr == "connect" and any(module.value(node.value) is signal for signal in _WORKER_SETUP):
        difference = (
            "Tasks in a child process do not see what this receiver sets up, because it runs only in the worker. Even "
            "without --processes, the tasks of a dead worker run again in children."
        )
        yield Finding("W143", difference, "If tasks need it, connect it to worker_process_init too.")


def check_shutdown_receiver(module: Module, node: ast.Attribute) -> Iterator[Finding]:
    if node.attr == "connect" and module.value(node.value) is signals.worker_shutting_down:
        difference = (
            "On threads, running tasks see what this receiver changes. In Celery's child processes, they do not."
        )
        yield Finding("W147", difference, "If it sets a flag or closes something that tasks use, pass --processes.")


def check_shared_by_fork(module: Module, node: ast.Call) -> Iterator[Finding]:
    if not _SHARED_BY_FORK_RE.fullmatch(_imported_path(module, node.func)):
        return
    is_local = any(isinstance(each, Function | ast.Lambda | ast.withitem) for each in module.ancestors(node))
    if not (is_local or _is_in_script(module, node)):
        difference = f"Each child process has its own {method_of(node)}(), unless children are forks."
        yield Finding("W143", difference, "If tasks share it, use the database or the cache instead.")


def check_startup_effect(module: Module, node: ast.Call) -> Iterator[Finding]:
    function = next((each for each in module.ancestors(node) if isinstance(each, Function | ast.Lambda)), None)
    if (function and not _is_startup_hook(module, function)) or _is_in_script(module, node):
        return
    is_sent = method_of(node) in (*SENDERS, "delay_on_commit", "apply_async_on_commit")
    is_enqueue = is_sent and is_a(module.owner(node), Task | canvas.Signature | Celery)
    if is_enqueue or (function and _STARTUP_EFFECT_RE.search(ast.unparse(node.func))):
        difference = "A child that is not a fork runs this line when it starts, even while others are running tasks."
        yield Finding("W143", difference, "If it must run once for each worker, move it to a receiver of worker_ready.")


def _is_startup_hook(module: Module, function: Any) -> bool:
    if getattr(function, "name", "") == "ready":
        return any("Config" in ast.unparse(base) for base in getattr(module.parent(function), "bases", ()))
    decorators = getattr(function, "decorator_list", ())
    return any(getattr(node, "attr", "").startswith("on_after_") for each in decorators for node in ast.walk(each))


def check_exit_function(module: Module, node: ast.Call | Function) -> Iterator[Finding]:
    uses = [node.func] if isinstance(node, ast.Call) else node.decorator_list
    is_registered = any(_imported_path(module, each) == "atexit.register" for each in uses)
    if is_registered and not (_is_in_script(module, node) or ".management.commands." in module.name):
        difference = "A child process calls this function when it exits, even while other children are still running."
        yield Finding("W143", difference, "If it removes something that they share, connect it to worker_shutdown.")


def check_fork_hook(module: Module, node: ast.Call) -> Iterator[Finding]:
    if _imported_path(module, node.func) in ("os.register_at_fork", "multiprocessing.util.register_after_fork"):
        difference = "This hook is not called when a worker starts a child process, unless children are forks."
        yield Finding("W143", difference, "If tasks need it, connect it to worker_process_init too.")


def check_seed(module: Module, node: ast.Call) -> Iterator[Finding]:
    is_seed = _imported_path(module, node.func) in ("random.seed", "numpy.random.seed") and node.args
    if is_seed and is_in_task(module, node):
        difference = "All threads of a worker share this generator, so tasks disturb each other's numbers."
        yield Finding("W147", difference, "Use a generator of your own, such as random.Random(seed), or --processes.")


def _imported_path(module: Module, node: ast.expr) -> str:
    """Return the dotted path of an imported name or of its attribute, even if that module has not been loaded."""
    if isinstance(node, ast.Attribute):
        return f"{_imported_path(module, node.value)}.{node.attr}"
    return origin if isinstance(origin := module.origin(node), str) else ""


def _is_in_script(module: Module, node: ast.AST) -> bool:
    path: list[Any] = [node, *module.ancestors(node)]
    return any(_is_main_guard(parent) and child in parent.body for child, parent in pairwise(path))


def _is_main_guard(node: ast.AST) -> bool:
    return isinstance(node, ast.If) and ast.unparse(node.test) == "__name__ == '__main__'"


def check_process_name(module: Module, node: ast.Attribute) -> Iterator[Finding]:
    is_name = node.attr.lstrip("_") in ("name", "identity", "index")
    if not is_name or not isinstance(call := module.origin(node.value), ast.Call):
        return
    if _imported_path(module, call.func) == "multiprocessing.current_process":
        difference = "All threads of a worker are in the same process, and children are not numbered."
        yield Finding("W143", difference, "If each task needs a resource of its own, name it after the task's id.")


def check_hash(module: Module, node: ast.Call) -> Iterator[Finding]:
    """Report only a hash whose value is used, as in a key or the number of a shard."""
    is_builtin = getattr(node.func, "id", "") == "hash" and module.origin(node.func) is node.func
    is_used = not isinstance(module.parent(node), ast.Expr | ast.Compare | ast.Tuple)
    if is_builtin and is_used and not any(getattr(each, "name", "") == "__hash__" for each in module.ancestors(node)):
        difference = "hash() of a string differs between child processes, unless children are forks."
        yield Finding("W143", difference, "If tasks have to agree on the value, use hashlib.")


def check_command_line(module: Module, node: ast.Call | ast.Compare | ast.BinOp) -> Iterator[Finding]:
    is_test = isinstance(getattr(node, "op", node), ast.Compare | ast.BitAnd) or method_of(node) in _TEXT_TESTS
    if not (is_test and any(_CELERY_COMMAND_RE.search(module.text(each)) for each in ast.walk(node))):
        return
    condition = [node, *(each for each in module.ancestors(node) if isinstance(each, ast.BoolOp))][-1]
    is_updated = any(module.text(each) == "dhara_worker" for each in ast.walk(condition))
    if not is_updated and any(
        module.value(each) is sys.argv for each in [*ast.walk(node), *module.with_origins([node])]
    ):
        difference = "A worker is now started as `manage.py dhara_worker`, so this test does not recognize it."
        yield Finding("W143", difference, 'Test for `"dhara_worker" in sys.argv`.')


def check_settings_module(module: Module, node: ast.Call) -> Iterator[Finding]:
    if method_of(node) != "setdefault" or module.text(argument_of(node, 0, "key")) != "DJANGO_SETTINGS_MODULE":
        return
    default, script = module.text(argument_of(node, 1, "value")), Path(sys.argv[0])
    defaults = sources.read(script) if script.name == "manage.py" else repr(settings.SETTINGS_MODULE)
    has_app = any(module.value(each.func) is Celery for each in module.nodes if isinstance(each, ast.Call))
    if has_app and not re.search(rf"['\"]{re.escape(default)}['\"]", defaults):
        difference = "Workers ignore this default. They use the one in manage.py, which may name other settings."
        yield Finding("W143", difference, "Set DJANGO_SETTINGS_MODULE for your workers, and then remove this line.")


def check_sent_name(module: Module, node: ast.Call) -> Iterator[Finding]:
    is_sent = method_of(node) == "send_task" and is_a(module.owner(node), Celery)
    is_signature = method_of(node) == "signature" and is_a(module.value(node), canvas.Signature)
    name = module.text(argument_of(node, 0, "name")) if is_sent or is_signature else ""
    if name and _loading.task_named(name).is_foreign and not registry.known(name):
        remedy = f"Add its module to CELERY_IMPORTS. {_MOVE_IT}"
        yield Finding("W146", f"No worker of this project can run {name!r}.", remedy)
    elif is_sent and not name and not is_a(module.value(getattr(argument_of(node, 0, "name"), "value", None)), Task):
        yield Finding("W146", "This name is computed, so it may be one that no worker can run.", _MOVE_IT)


def check_stub(module: Module, node: ast.FunctionDef) -> Iterator[Finding]:
    decorator = module.task_decorator(node)
    if not (decorator and "name" in keywords_of(decorator)):
        return
    statements = node.body[ast.get_docstring(node) is not None :]
    if all(_STUB_STATEMENT_RE.fullmatch(ast.unparse(each)) for each in statements):
        difference = "If this is a stub for another project's task, your workers run it, since they serve all queues."
        yield Finding("W146", difference, f"Remove the stub, and call send_task(). {_MOVE_IT}")


def check_second_app(module: Module, node: ast.Call) -> Iterator[Finding]:
    is_app = module.value(node.func) is Celery and "broker" in keywords_of(node)
    is_in_function = any(isinstance(each, ast.FunctionDef) for each in module.ancestors(node))
    if is_app and (is_in_function or sum(not app.is_implicit for app in _state.declared.apps) > 1):
        difference = "The tasks of this app go to the database like all others, not to its broker."
        yield Finding("W146", difference, "If it sends tasks to another system, keep the real Celery for this app.")


RULES = (
    (ast.Attribute, check_worker_setup),
    (ast.Attribute, check_shutdown_receiver),
    (ast.Call | ast.Compare | ast.BinOp, check_command_line),
    (ast.Call, check_shared_by_fork),
    (ast.Call, check_startup_effect),
    (ast.Call | Function, check_exit_function),
    (ast.Call, check_fork_hook),
    (ast.Call, check_seed),
    (ast.Attribute, check_process_name),
    (ast.Call, check_hash),
    (ast.Call, check_settings_module),
    (ast.Call, check_sent_name),
    (ast.FunctionDef, check_stub),
    (ast.Call, check_second_app),
)
