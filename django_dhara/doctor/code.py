"""Reports the waiting tasks and the schedules that this code cannot run; see `stats/compatibility.py`."""

from __future__ import annotations

from collections.abc import Iterator

from django_dhara.doctor.context import BackendContext
from django_dhara.doctor.finding import Finding, ProblemType, Severity, format_list
from django_dhara.stats.compatibility import REMEDIES, compare

_FAILS = "Each run of such a task fails, until the task is DEAD."
UNKNOWN_FUNCTION = ProblemType(
    "dhara.D080", Severity.ERROR,
    "Waiting tasks or schedules refer to a function that is missing from this codebase",
    "They will wait forever unless another worker has the function, which the doctor cannot check.",
    REMEDIES["function"],
)  # fmt: skip
WRONG_SIGNATURE = ProblemType(
    "dhara.D120", Severity.ERROR, "Stored arguments do not match their function's signature", _FAILS,
    REMEDIES["signature"],
)  # fmt: skip
WRONG_TYPE = ProblemType(
    "dhara.D121", Severity.ERROR, "Stored arguments cannot be restored", _FAILS, REMEDIES["type"],
)  # fmt: skip
MISSING_ROW = ProblemType(
    "dhara.D122", Severity.ERROR, "Stored arguments refer to deleted rows", "Each such task is DEAD at its next run.",
    REMEDIES["row"],
)  # fmt: skip
INCOMPLETE = ProblemType(
    "dhara.D123", Severity.INFO,
    "Not all stored arguments were compared with the code",
    "A problem that affects only a few of these calls may have been missed.",
    "No action is needed (docs/deployment.md#check-a-deploy).",
)  # fmt: skip
_PROBLEM_TYPES = {"function": UNKNOWN_FUNCTION, "signature": WRONG_SIGNATURE, "type": WRONG_TYPE, "row": MISSING_ROW}


def check_compatibility(case: BackendContext) -> Iterator[Finding]:
    report = compare(case.db.execute, case.alias, case.options)
    for kind, problem_type in _PROBLEM_TYPES.items():
        if mismatches := [mismatch for mismatch in report.mismatches.values() if mismatch.kind == kind]:
            functions = format_list(sorted({mismatch.function for mismatch in mismatches}))
            yield problem_type.finding("".join(f"\n- {mismatch}" for mismatch in mismatches), functions=functions)
    if report.gaps:
        yield INCOMPLETE.finding("".join(f"\n- {gap}" for gap in report.gaps))
