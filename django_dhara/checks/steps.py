"""Finds sleeping tasks whose stored steps do not fit their function's source. It only follows calls on the context."""

from __future__ import annotations

import ast
import inspect
from collections.abc import Collection, Iterator
from fnmatch import fnmatchcase
from functools import cache
from glob import escape
from textwrap import dedent

from django_dhara.database.sql import Execute
from django_dhara.encoding import private
from django_dhara.steps.failures import BEFORE, step_name
from django_dhara.tasks import registry

_METHODS = {prefix + name for name in ("step", "each", "sleep", "receive", "run") for prefix in ("", "a")}
#: A pattern for the name of a step, and the patterns of the steps that always come before it.
_Call = tuple[str, tuple[str, ...]]

#: A step without a lease is a message that came early. An operator has accepted the changes of an excused task.
_SLEEPING = f"""/* dhara:compare_steps */
SELECT function, names, min(id::text) FROM (
    SELECT id, function, ARRAY(SELECT name FROM dhara_step WHERE task_id = task.id AND lease IS NOT NULL ORDER BY 1)
    FROM dhara_task AS task
    WHERE backend = %(backend)s AND state IN ('PENDING', 'HELD') AND cancel_requested_at IS NULL
      AND id IN (SELECT task_id FROM dhara_step WHERE state = 'OPEN')
      AND strpos(coalesce(payload ->> '{private.KEY}', ''), '"excused"') = 0 LIMIT 10000) AS task(id, function, names)
GROUP BY 1, 2 ORDER BY 1, 2"""


def find_changed_steps(execute: Execute, backend: str) -> Iterator[str]:
    """Describe one task of each function whose replays would probably miss a stored step."""
    [[has_table]] = execute("SELECT to_regclass('dhara_step') IS NOT NULL", {})
    read_calls, reported = cache(_read_calls), set()
    for function, rows, id_ in execute(_SLEEPING, {"backend": backend}) if has_table else ():
        names = dict.fromkeys(step_name(row) for row in rows if not row.startswith(BEFORE))
        if function not in reported and (change := _describe_change(read_calls(function), names)):
            reported.add(function)
            yield f"The steps of {function} have probably changed for sleeping tasks such as {id_}: {change}."


def _describe_change(calls: list[_Call], names: Collection[str]) -> str:
    is_stored = cache(lambda pattern: any(fnmatchcase(name, pattern) for name in names))
    for name in names:
        paths = [[new for new in before if not is_stored(new)] for each, before in calls if fnmatchcase(name, each)]
        if all(paths):
            return f"{paths[0][0]!r} now comes before {name!r}" if paths else f"{name!r} is no longer in the code"
    return ""


def _read_calls(function: str) -> list[_Call]:
    try:
        task = registry.resolve(function)
        tree = ast.parse(dedent(inspect.getsource(task.func)))
    except Exception:  # noqa: BLE001 - dhara.E024 reports a missing function, and one without source may have any step
        return [("*", ())]
    return list(_find_calls(tree, ())) if task.takes_context else [("*", ())]


def _find_calls(node: ast.AST, before: tuple[str, ...]) -> Iterator[_Call]:
    match node:
        case _ if pattern := _name_pattern(node):
            yield pattern, before
        case ast.Attribute(ast.Name(), attribute) if attribute not in _METHODS:
            return
        case ast.Name("context"):  # the code that receives the context may start any step
            yield "*", before
        case _:
            for _field, children in ast.iter_fields(node):
                earlier = before
                for child in children if isinstance(children, list) else [children]:
                    yield from _find_calls(child, earlier) if isinstance(child, ast.AST) else ()
                    if isinstance(child, ast.stmt) and (step := _name_pattern(getattr(child, "value", None))):
                        earlier += (step,)


def _name_pattern(node: ast.AST | None) -> str:
    """If the node starts a step, return its name with * for each part that is computed."""
    match node.value if isinstance(node, ast.Await) else node:
        case ast.Call(ast.Attribute(ast.Name("context"), method), [name, *_]) if method in _METHODS:
            parts = name.values if isinstance(name, ast.JoinedStr) else [name]
            return "".join(escape(str(part.value)) if isinstance(part, ast.Constant) else "*" for part in parts)
    return ""
