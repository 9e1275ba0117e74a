"""Splits tracebacks and stacks, so that the project's frames stand out and library frames are collapsed."""

from __future__ import annotations

import re
from collections.abc import Iterator
from itertools import groupby
from typing import Literal, NamedTuple

from django.utils.translation import ngettext

from django_dhara.admin.text import visible_lines

Kind = Literal["own", "foreign", "text"]

_FRAME = re.compile(r'(\s*)File "(.+)", line (\d+)(?:, in (.*))?$')
#: Patterns for paths outside the project. The capture group is the package name.
_LIBRARY_PATHS = (
    re.compile(r"[\\/](?:site|dist)-packages[\\/]([^\\/]+)"),
    re.compile(r"[\\/]lib(?:64)?[\\/]python3[^\\/]*[\\/]([^\\/]+)"),
    re.compile(r"[\\/]Python3[^\\/]*[\\/]Lib[\\/]([^\\/]+)", re.IGNORECASE),
    re.compile(r"(?:^|[\\/])(django_dhara)[\\/]"),
    re.compile(r"^<(?:frozen )?([^>]+)>$"),
)
#: The maximum number of packages named in a summary of collapsed frames.
MAX_PACKAGES_NAMED = 4


class TracebackSection(NamedTuple):
    """A section of a traceback: one frame of project code, consecutive library frames, or other lines of text."""

    kind: Kind
    text: str
    #: The summary of a section of library frames: the number of frames and the names of their packages.
    summary: str = ""
    #: Whether the section is initially expanded. Library frames are expanded only if there are no project frames.
    is_open: bool = False


class _Frame(NamedTuple):
    lines: list[str]
    #: The name of the library's package, or None for the project's own code.
    package: str | None


def split_traceback(text: str, function: str) -> list[TracebackSection]:
    """Split a traceback or stack into sections.

    Args:
        function: the dotted path of the task's function. Its top-level package counts as project code, even if it
            is installed in site-packages.
    """
    project_package = function.partition(".")[0]
    parts = _parse_frames(visible_lines(text).splitlines(), project_package)
    no_project_frames = not any(map(_is_project_frame, parts))
    return [_build_section(group, no_project_frames=no_project_frames) for group in _group_adjacent(parts)]


def error_location(text: str, function: str) -> str:
    """Return where an error was raised: the innermost project frame, or else the innermost frame."""
    project_package = function.partition(".")[0]
    frames = [
        part for part in _parse_frames(visible_lines(text).splitlines(), project_package) if isinstance(part, _Frame)
    ]
    project_frames = [frame for frame in frames if frame.package is None]
    if not frames:
        return ""
    match = _FRAME.match((project_frames or frames)[-1].lines[0])
    assert match is not None
    _, path, line, name = match.groups()
    short_path = "/".join(re.split(r"[\\/]", path)[-3:])
    return f"{short_path}:{line}, {name}" if name else f"{short_path}:{line}"


def has_project_frame(text: str) -> bool:
    """Return whether a traceback or stack contains a frame from the project's own code."""
    return any(_is_project_frame(part) for part in _parse_frames(text.splitlines(), ""))


def _parse_frames(lines: list[str], project_package: str) -> list[_Frame | str]:
    """Group the lines of each frame into a `_Frame`, and keep all other lines as strings."""
    parts: list[_Frame | str] = []
    indent = 0
    for line in lines:
        if match := _FRAME.match(line):
            parts.append(_Frame([line], _library_package(match[2], project_package)))
            indent = len(match[1])
        elif parts and isinstance(parts[-1], _Frame) and line.startswith(" " * (indent + 1)):
            parts[-1].lines.append(line)
        else:
            parts.append(line)
    return parts


def _library_package(path: str, project_package: str) -> str | None:
    for pattern in _LIBRARY_PATHS:
        if match := pattern.search(path):
            package = match[1].removesuffix(".py")
            return None if package == project_package else package
    return None


def _is_project_frame(part: _Frame | str) -> bool:
    return isinstance(part, _Frame) and part.package is None


def _section_kind(part: _Frame | str) -> Kind:
    if isinstance(part, str):
        return "text"
    return "own" if part.package is None else "foreign"


def _group_adjacent(parts: list[_Frame | str]) -> Iterator[list[_Frame | str]]:
    """Group adjacent parts of the same kind. Each frame of project code gets a group of its own."""
    for kind, group in groupby(parts, _section_kind):
        if kind == "own":
            yield from ([frame] for frame in group)
        else:
            yield list(group)


def _build_section(group: list[_Frame | str], *, no_project_frames: bool) -> TracebackSection:
    kind = _section_kind(group[0])
    text = "\n".join("\n".join(part.lines) if isinstance(part, _Frame) else part for part in group)
    if kind != "foreign":
        return TracebackSection(kind, text)
    packages = list(dict.fromkeys(part.package for part in group if isinstance(part, _Frame) and part.package))
    package_names = ", ".join(packages[:MAX_PACKAGES_NAMED]) + (" …" if len(packages) > MAX_PACKAGES_NAMED else "")
    summary = ngettext("%(count)s frame in %(packages)s", "%(count)s frames in %(packages)s", len(group))
    return TracebackSection(
        kind, text, summary % {"count": len(group), "packages": package_names}, is_open=no_project_frames
    )
