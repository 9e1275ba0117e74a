"""Splits tracebacks and stacks, so that the project's frames stand out and library frames are collapsed."""

from __future__ import annotations

import re
from collections.abc import Iterator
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
    """A frame of the project, several frames of libraries, or other lines."""

    kind: Kind
    text: str
    #: For folded frames: their number and packages.
    summary: str = ""
    #: Library frames start expanded if there are no project frames.
    is_open: bool = False


class _Frame(NamedTuple):
    lines: list[str]
    #: The name of the library's package, or None for the project's own code.
    package: str | None


def split_traceback(text: str, function: str) -> list[TracebackSection]:
    """Split a traceback or a stack into pieces.

    Args:
        function: the path of the task's function. Its top package belongs to the project, wherever it is installed.
    """
    top = function.partition(".")[0]
    parts = [*_group_adjacent(_parse_frames(visible_lines(text).splitlines(), top))]
    alone = not any(_is_project_frame(part) for group in parts for part in group)
    return [_build_section(group, alone=alone) for group in parts]


def error_location(text: str, function: str) -> str:
    """Return where an error was raised: the innermost project frame, or else the innermost frame."""
    top = function.partition(".")[0]
    frames = [part for part in _parse_frames(visible_lines(text).splitlines(), top) if isinstance(part, _Frame)]
    own = [frame for frame in frames if frame.package is None]
    if not frames:
        return ""
    found = _FRAME.match((own or frames)[-1].lines[0])
    assert found is not None
    _, path, line, name = found.groups()
    short = "/".join(re.split(r"[\\/]", path)[-3:])
    return f"{short}:{line}, {name}" if name else f"{short}:{line}"


def has_project_frame(text: str) -> bool:
    """Whether a traceback or stack contains a project frame."""
    return any(_is_project_frame(part) for part in _parse_frames(text.splitlines(), ""))


def _parse_frames(lines: list[str], top: str) -> Iterator[_Frame | str]:
    """Group the lines of each frame into a `_Frame`, and yield all other lines as strings."""
    frame, indent = None, 0
    for line in lines:
        if found := _FRAME.match(line):
            if frame:
                yield frame
            frame, indent = _Frame([line], _library_package(found[2], top)), len(found[1])
        elif frame and line.startswith(" " * (indent + 1)):
            frame.lines.append(line)
        else:
            if frame:
                yield frame
            frame = None
            yield line
    if frame:
        yield frame


def _library_package(path: str, top: str) -> str | None:
    for pattern in _LIBRARY_PATHS:
        if found := pattern.search(path):
            package = found[1].removesuffix(".py")
            return None if package == top else package
    return None


def _is_project_frame(part: _Frame | str) -> bool:
    return isinstance(part, _Frame) and part.package is None


def _section_kind(part: _Frame | str) -> Kind:
    if isinstance(part, str):
        return "text"
    return "own" if part.package is None else "foreign"


def _group_adjacent(parts: Iterator[_Frame | str]) -> Iterator[list[_Frame | str]]:
    """Join adjacent parts of the same kind, except frames of the project."""
    group: list[_Frame | str] = []
    for part in parts:
        if group and (_section_kind(part) != _section_kind(group[0]) or _is_project_frame(part)):
            yield group
            group = []
        group.append(part)
    if group:
        yield group


def _build_section(group: list[_Frame | str], *, alone: bool) -> TracebackSection:
    kind = _section_kind(group[0])
    text = "\n".join("\n".join(part.lines) if isinstance(part, _Frame) else part for part in group)
    if kind != "foreign":
        return TracebackSection(kind, text)
    packages = list(dict.fromkeys(part.package for part in group if isinstance(part, _Frame) and part.package))
    named = ", ".join(packages[:MAX_PACKAGES_NAMED]) + (" …" if len(packages) > MAX_PACKAGES_NAMED else "")
    summary = ngettext("%(count)s frame in %(packages)s", "%(count)s frames in %(packages)s", len(group))
    return TracebackSection(kind, text, summary % {"count": len(group), "packages": named}, is_open=alone)
