"""The task functions that the admin's forms offer, and their descriptions."""

from __future__ import annotations

import re
from contextlib import suppress
from inspect import cleandoc
from typing import Any, NamedTuple

from django_dhara.access.starts import follower_names, is_listed
from django_dhara.tasks import celery_hints, parameters, registry
from django_dhara.tasks.backends import DatabaseBackend, get_dhara_backend
from django_dhara.tasks.shards import expand


def offered_tasks() -> dict[str, Any]:
    """Return the tasks that may be run by hand or scheduled, sorted by name."""
    tasks = sorted(registry.importable(), key=lambda task: task.module_path)
    followers = follower_names()
    return {task.module_path: task for task in tasks if _is_offered(task, followers)}


def find_offered_task(name: str) -> Any:
    """Return the offered task with this name or alias, or None."""
    task = registry.find(name)
    return task if task and _is_offered(task, follower_names()) else None


def _is_offered(task: Any, followers: set[str]) -> bool:
    name = task.module_path
    if name in registry.internal or name in celery_hints.BUILT_IN_TASKS or name in followers:
        return False
    return is_listed(task) and bool(find_backend(expand(task.backend)[0]))


def find_backend(alias: str) -> DatabaseBackend | None:
    """Return the backend with this alias, or None if TASKS has no such Dhara backend."""
    with suppress(Exception):  # the system checks report invalid settings
        return get_dhara_backend(alias)
    return None


class Description(NamedTuple):
    """The parts of a function's docstring."""

    #: The text before the first section, such as "Args:".
    paragraphs: list[str]
    #: The description of each parameter, by name.
    parameters: dict[str, str]

    @property
    def summary(self) -> str:
        return self.paragraphs[0] if self.paragraphs else ""


#: The start of a section in the style of Google, NumPy or Sphinx.
_SECTION = re.compile(
    r"^(?:(?:Arg|Argument|Keyword Arg|Parameter|Return|Raise|Example)s?:$|\w.*\n-{3,}$|:\w+\b.*:)", re.MULTILINE
)


def describe(task: Any) -> Description:
    text = cleandoc(task.func.__doc__ or "")
    start = section.start() if (section := _SECTION.search(text)) else len(text)
    paragraphs = [" ".join(paragraph.split()) for paragraph in re.split(r"\n\s*\n", text[:start]) if paragraph.strip()]
    names = (parameter.name for parameter in parameters.parameters_of(task))
    return Description(paragraphs, {name: _describe_parameter(name, text[start:]) for name in names})


def _describe_parameter(name: str, sections: str) -> str:
    """Return the rest of the line that names a parameter, and the lines that are indented below it."""
    names = rf"(?:\w+, )*\*{{0,2}}{name}(?:, \w+)*"
    sphinx, google, numpy = rf":param (?:\S+ )?{names}:", rf"{names}(?: \(.*?\))?:", rf"{names}(?: :.*)?$"
    match = re.search(rf"^( *)(?:{sphinx}|{google}|{numpy})(.*(?:\n\1 +\S.*)*)", sections, re.MULTILINE)
    return " ".join(match[2].split()) if match else ""
