"""Checks the history, the trigger log and the final rows of a run against the guarantees. It has no side effects."""

from tests.chaos.checker.evidence import Attempt, Change, Evidence, Row, Violation
from tests.chaos.checker.verdict import Verdict, check

__all__ = ["Attempt", "Change", "Evidence", "Row", "Verdict", "Violation", "check"]
