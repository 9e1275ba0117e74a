"""Splits tracebacks and stacks, so that the project's frames stand out and library frames are collapsed."""

from __future__ import annotations

import re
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


class _Part(NamedTuple):
    """The lines of one frame, or one line of other text."""

    kind: Kind
    lines: list[str]
    #: For a library frame, the name of its package.
    package: str | None = None


def split_traceback(text: str, function: str) -> list[TracebackSection]:
    """Split a traceback or stack into sections.

    Args:
        function: the dotted path of the task's function. Its top-level package counts as project code, even if it
            is installed in site-packages.
    """
    parts = _parse_frames(visible_lines(text), function)
    no_project_frames = not any(part.kind == "own" for part in parts)
    # Adjacent parts of the same kind form one section, except that each frame of project code has its own.
    groups = groupby(parts, lambda part: id(part) if part.kind == "own" else part.kind)
    return [_build_section([*group], no_project_frames=no_project_frames) for _key, group in groups]


def error_location(text: str, function: str) -> str:
    """Return where an error was raised: the innermost project frame, or else the innermost frame."""
    frames = [part for part in _parse_frames(visible_lines(text), function) if part.kind != "text"]
    project_frames = [frame for frame in frames if frame.kind == "own"]
    if not frames:
        return ""
    match = _FRAME.match((project_frames or frames)[-1].lines[0])
    assert match is not None
    _, path, line, name = match.groups()
    short_path = "/".join(re.split(r"[\\/]", path)[-3:])
    return f"{short_path}:{line}, {name}" if name else f"{short_path}:{line}"


def has_project_frame(text: str) -> bool:
    return any(part.kind == "own" for part in _parse_frames(text, ""))


def _parse_frames(text: str, function: str) -> list[_Part]:
    """Group the lines of each frame into one part, and make each other line a part of its own."""
    parts: list[_Part] = []
    indent = 0
    for line in text.splitlines():
        if match := _FRAME.match(line):
            package = _library_package(match[2], project_package=function.partition(".")[0])
            parts.append(_Part("own" if package is None else "foreign", [line], package))
            indent = len(match[1])
        elif parts and parts[-1].kind != "text" and line.startswith(" " * (indent + 1)):
            parts[-1].lines.append(line)
        else:
            parts.append(_Part("text", [line]))
    return parts


def _library_package(path: str, project_package: str) -> str | None:
    for pattern in _LIBRARY_PATHS:
        if match := pattern.search(path):
            package = match[1].removesuffix(".py")
            return None if package == project_package else package
    return None


def _build_section(group: list[_Part], *, no_project_frames: bool) -> TracebackSection:
    kind = group[0].kind
    text = "\n".join(line for part in group for line in part.lines)
    if kind != "foreign":
        return TracebackSection(kind, text)
    packages = list(dict.fromkeys(part.package for part in group if part.package))
    package_names = ", ".join(packages[:MAX_PACKAGES_NAMED]) + (" …" if len(packages) > MAX_PACKAGES_NAMED else "")
    summary = ngettext("%(count)s frame in %(packages)s", "%(count)s frames in %(packages)s", len(group))
    return TracebackSection(
        kind, text, summary % {"count": len(group), "packages": package_names}, is_open=no_project_frames
    )
