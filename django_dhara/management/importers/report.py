"""Reports the outcome for each row. Rows with the same outcome share an entry."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from typing import Literal

from django_dhara.encoding.payload import plain

Kind = Literal["schedule", "task", "needless", "stays"]
MOVED: tuple[Kind, ...] = ("schedule", "task")

#: The report is flushed when it holds this many entries, or this many ids in one entry, to limit its memory use.
MAX_KEPT = 1000
#: The maximum number of row ids that an entry lists, unless `names_all` is set.
MAX_LISTED_IDS = 10


class Report:
    """Collects entries, and writes them line by line.

    Args:
        names_all: whether to list the ids of all rows that are not moved, instead of only the first few.
    """

    def __init__(self, write: Callable[[str], object], *, names_all: bool) -> None:
        self._write, self._list_all_ids = write, names_all
        self.totals: Counter[Kind] = Counter()
        self._counts: Counter[tuple[str, ...]] = Counter()
        self._rows: defaultdict[tuple[str, ...], list[str]] = defaultdict(list)

    def add(self, kind: Kind, row: object, text: str, notes: Sequence[str] = ()) -> None:
        entry = (kind, text, *notes)
        self.totals[kind] += 1
        self._counts[entry] += 1
        rows = self._rows[entry]
        if kind not in MOVED and (self._list_all_ids or len(rows) < MAX_LISTED_IDS):
            rows.append(str(row))
        if max(len(self._counts), len(rows)) >= MAX_KEPT:
            self.flush()

    def flush(self) -> None:
        for entry in sorted(self._counts, key=lambda entry: (entry[0] not in MOVED, entry)):
            (kind, text, *notes), count = entry, self._counts[entry]
            self._write(f"{format_count(count, kind):>17}  {plain(text)}")
            for line in notes if kind in MOVED else [_format_row_ids(self._rows[entry], count)]:
                self._write(f"{'':21}{plain(line)}")
        self._counts.clear()
        self._rows.clear()


def format_count(count: int, kind: str) -> str:
    labels = {"stays": ("row stays", "rows stay"), "needless": ("not needed", "not needed")}
    singular, plural = labels.get(kind, (kind, f"{kind}s"))
    return f"{count:,} {singular if count == 1 else plural}"


def _format_row_ids(rows: Sequence[str], count: int) -> str:
    suffix = f" and {count - len(rows):,} more (use -v 2 to list all)" if count > len(rows) else ""
    return f"id {', '.join(rows)}{suffix}"
