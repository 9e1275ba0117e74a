"""The row in which the failure of a step is stored.

The row of a failure has the kind STEP and the state FAILED. Its value is the text that the admin shows, and its type
note is `["failure", details]`.

`encoding/exceptions.py` converts the exception itself.
"""

from __future__ import annotations

import json
from typing import Any

from django_dhara.encoding.masking import Secrets
from django_dhara.encoding.tracebacks import clean_text, message_of
from django_dhara.states import StepKind, StepState
from django_dhara.steps.records import Record

#: The most bytes of the text that the admin shows for a failure.
MAX_TEXT_BYTES = 500

#: A step's name cannot contain this character, so these names never clash with those of the function.
_SPACE = "\N{NO-BREAK SPACE}"
#: Followed by the name of a cleanup step, this names a failure of the code between steps.
BEFORE = f"before{_SPACE}"


def name_of_try(name: str, failures: int) -> str:
    """Return the name of the row for a step that the function tries again after this many failures."""
    return f"{name}{_SPACE}({failures + 1})" if failures else name


def step_name(row_name: str) -> str:
    """Undo `name_of_try()`."""
    return row_name.partition(f"{_SPACE}(")[0]


def is_failure(record: Record) -> bool:
    """Whether the record holds an exception. A call whose task has failed is not such a record."""
    return record.kind is StepKind.STEP and record.state is StepState.FAILED


def to_record(name: str, error: BaseException, details: dict[str, Any], secrets: Secrets) -> Record:
    """Return the record of a failure. The details hold all that a replay needs, so they are not masked."""
    message = secrets.mask(message_of(error))
    text = clean_text(f"{type(error).__name__}: {message}".removesuffix(": "), max_bytes=MAX_TEXT_BYTES)
    return Record(StepKind.STEP, name, StepState.FAILED, json.dumps(text, ensure_ascii=False), to_note(details))


def to_note(details: dict[str, Any]) -> str:
    return json.dumps(["failure", details], separators=(",", ":"))


def details_of(record: Record) -> dict[str, Any]:
    """Return the details of a failed step or call. Table format 3 has failed calls without any."""
    return dict(json.loads(record.types)[1]) if record.types else {}
