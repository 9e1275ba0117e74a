"""Reports the waiting tasks and the schedules that this code cannot run; see `mismatches.py`."""

from __future__ import annotations

from collections.abc import Iterator

from django_dhara.doctor.context import BackendContext, DatabaseContext
from django_dhara.doctor.finding import Finding, FindingType, Severity, format_list
from django_dhara.mismatches import REMEDIES, compare
from django_dhara.tasks import registry
from django_dhara.tasks.backends import dhara_backends

_FAILS = "Each run of such a task fails, until the task is DEAD."
UNKNOWN_FUNCTION = FindingType(
    "dhara.D080", Severity.ERROR,
    "Waiting tasks or schedules refer to a function that is missing from this codebase",
    "They will wait forever unless another worker has the function, which the doctor cannot check.",
    REMEDIES["function"],
)  # fmt: skip
WRONG_SIGNATURE = FindingType(
    "dhara.D120", Severity.ERROR, "Stored arguments do not match their function's signature", _FAILS,
    REMEDIES["signature"],
)  # fmt: skip
WRONG_TYPE = FindingType(
    "dhara.D121", Severity.ERROR, "Stored arguments cannot be restored", _FAILS, REMEDIES["type"],
)  # fmt: skip
MISSING_ROW = FindingType(
    "dhara.D122", Severity.WARNING, "Stored arguments refer to deleted rows", "Each such task is DEAD at its next run.",
    REMEDIES["row"],
)  # fmt: skip
INCOMPLETE = FindingType(
    "dhara.D123", Severity.INFO,
    "Not all stored arguments were compared with the code",
    "A problem that affects only a few of these calls may have been missed.",
    "No action is needed (docs/howto/deployment.md#check-a-deploy).",
)  # fmt: skip
UNKNOWN_BACKEND = FindingType(
    "dhara.D124", Severity.ERROR, "Waiting tasks or schedules belong to a backend that is missing from TASKS",
    "No worker of this codebase will run them.", REMEDIES["backend"],
)  # fmt: skip
BROKEN_MODULE = FindingType(
    "dhara.D125", Severity.ERROR, "A module that declares tasks cannot be imported",
    "Workers cannot start, and the doctor does not see that module's tasks.",
    "Correct the module. `manage.py dhara_worker --skip-checks` shows the traceback.",
)  # fmt: skip
_PROBLEM_TYPES = {
    "function": UNKNOWN_FUNCTION, "signature": WRONG_SIGNATURE, "type": WRONG_TYPE, "row": MISSING_ROW,
    "backend": UNKNOWN_BACKEND, "payload": WRONG_SIGNATURE,
}  # fmt: skip


def check_imports(case: DatabaseContext) -> Iterator[Finding]:
    """This runs before the other checks, because only the first discovery raises the exception."""
    registry.importable()
    if error := registry.import_error():
        yield BROKEN_MODULE.finding(error)


def check_compatibility(case: BackendContext) -> Iterator[Finding]:
    is_first = case.alias == case.db.backends[0].alias
    report = compare(case.db.execute, case.alias, case.options, [*dhara_backends()] if is_first else ())
    for kind, problem_type in _PROBLEM_TYPES.items():
        if mismatches := [mismatch for mismatch in report.mismatches.values() if mismatch.kind == kind]:
            functions = format_list(sorted({mismatch.function for mismatch in mismatches}))
            yield problem_type.finding("".join(f"\n- {mismatch}" for mismatch in mismatches), functions=functions)
    if report.gaps:
        yield INCOMPLETE.finding("".join(f"\n- {gap}" for gap in report.gaps))
