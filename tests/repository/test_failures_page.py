"""Every test that tests/FAILURES.md names exists."""

import ast
import re
from functools import cache
from pathlib import Path

import pytest

pytestmark = pytest.mark.oldest

ROOT = Path(__file__).resolve().parents[2]
PAGE = ROOT / "tests/FAILURES.md"


def rows():
    """The cells of each row of the tables, without their headers."""
    lines = PAGE.read_text(encoding="utf-8").splitlines()
    cells = [[cell.strip() for cell in line.strip("|").split("|")] for line in lines if line.startswith("| ")]
    return [row for row in cells if row[0] != "case"]


@cache
def functions_of(path):
    """The tests of a file as pytest names them: functions, and methods of classes."""
    found = set()
    for node in ast.parse((ROOT / path).read_text(encoding="utf-8")).body:
        inner = node.body if isinstance(node, ast.ClassDef) else [node]
        prefix = f"{node.name}::" if isinstance(node, ast.ClassDef) else ""
        found |= {f"{prefix}{test.name}" for test in inner if isinstance(test, (ast.FunctionDef, ast.AsyncFunctionDef))}
    return found


def test_every_test_that_is_named_exists():
    for case, *_, last in rows():
        for path, name in re.findall(r"`(tests/[\w/]+\.py)::([\w:]+)`", last):
            assert name in functions_of(path), f"{case}: {path}::{name}"
