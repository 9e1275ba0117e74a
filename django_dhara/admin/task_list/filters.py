"""The filters beside the list of tasks. Each is a link that changes the search, so filters and search always agree."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from django.db import connections
from django.utils.safestring import SafeString
from django.utils.translation import gettext as _

from django_dhara.admin.text import format_name, visible
from django_dhara.models import WAITING
from django_dhara.search import Search, Term, Value
from django_dhara.states import State

#: The maximum number of choices in a filter.
MAX_CHOICES = 30
#: The maximum length of a name in a filter.
MAX_LABEL_LENGTH = 60

#: A function that returns the URL of a search.
Address = Callable[[Search], str]


@dataclass(slots=True)
class FilterNames:
    """Names for the filters, found without reading the whole table."""

    queue: list[str] = field(default_factory=list)
    function: list[str] = field(default_factory=list)
    error: list[str] = field(default_factory=list)
    worker: list[str] = field(default_factory=list)


# A skip scan reads one index entry for each queue with pending tasks. The other names come from the newest tasks and
# those that died last. The ORM does not support WITH RECURSIVE.
_KNOWN = f"""/* dhara:admin_known */
WITH RECURSIVE waiting AS (
    (SELECT backend, queue FROM dhara_task WHERE {WAITING} ORDER BY backend, queue LIMIT 1)
    UNION ALL
    SELECT following.* FROM waiting CROSS JOIN LATERAL (
        SELECT backend, queue FROM dhara_task
        WHERE {WAITING} AND (backend, queue) > (waiting.backend, waiting.queue)
        ORDER BY backend, queue LIMIT 1) AS following
),
recent AS MATERIALIZED (
    (SELECT function, queue, NULL AS error_class FROM dhara_task ORDER BY id DESC LIMIT 3000)
    UNION ALL
    (SELECT function, queue, error_class FROM dhara_task WHERE state = 'DEAD' AND finished_at IS NOT NULL
     ORDER BY finished_at DESC LIMIT 2000)
)
SELECT 'queue', queue FROM (
    SELECT queue FROM recent UNION (SELECT queue FROM waiting LIMIT %(choices)s) ORDER BY 1 LIMIT %(choices)s) AS queues
UNION ALL
SELECT 'function', function FROM (
    SELECT DISTINCT function FROM recent ORDER BY 1 LIMIT %(choices)s) AS functions
UNION ALL
SELECT 'error', error_class FROM (
    SELECT DISTINCT error_class FROM recent WHERE error_class IS NOT NULL ORDER BY 1 LIMIT %(choices)s) AS errors
UNION ALL
SELECT 'worker', name FROM (
    SELECT DISTINCT name FROM dhara_worker WHERE stopped_at IS NULL AND heartbeat_at > now() - interval '1 hour'
    ORDER BY 1 LIMIT %(choices)s) AS workers
"""


def load_filter_names(alias: str) -> FilterNames:
    """Names to offer as choices."""
    found = FilterNames()
    with connections[alias].cursor() as cursor:
        cursor.execute(_KNOWN, {"choices": MAX_CHOICES})
        for kind, text in cursor.fetchall():
            getattr(found, kind).append(text)
    return found


class Choice(NamedTuple):
    """A link in a filter."""

    label: str
    address: str
    selected: bool

    @property
    def shown(self) -> SafeString:
        return format_name(self.label)


class Group(NamedTuple):
    """A filter."""

    title: str
    choices: list[Choice]
    #: The search field that the filter's text input sets, and an example value. Empty if there is no input.
    entry: str = ""
    example: str = ""
    #: The current search without this field. The filter's form appends its term to this text.
    rest: str = ""

    @property
    def is_active(self) -> bool:
        return not self.choices[0].selected


def build_filters(asked: Search, names: FilterNames, address: Address) -> Iterator[Group]:
    """Yield the sidebar filters for the current search."""
    yield _build_filter(
        asked, address, _("State"), "state", [(str(state.label), Value(state.lower())) for state in State]
    )
    yield _build_filter(asked, address, _("Queue"), "queue", _name_options(names.queue), entry="email")
    yield _build_filter(
        asked, address, _("Function"), "function", _exact_name_options(names.function), entry="send_receipt"
    )
    errors = [(_("any"), Value("any")), (_("none"), Value("none")), *_exact_name_options(names.error)]
    yield _build_filter(asked, address, _("Error"), "error", errors, entry="Timeout")
    yield _build_filter(asked, address, _("Enqueued"), "after", _time_options(), entry="2026-11-30")
    yield _build_filter(asked, address, _("Priority"), "priority", _number_options((">0", "0", "<0")), entry=">=10")
    yield _build_filter(
        asked, address, _("Attempts"), "attempts", _number_options(("0", "1", ">1", ">4")), entry="2..4"
    )
    yield _build_filter(asked, address, _("Worker"), "worker", _name_options(names.worker), entry="box7:4711")
    yield _build_filter(asked, address, _("Idempotency key"), "key", [], entry="receipt-7")


_Options = Iterable[tuple[str, Value]]


def _build_filter(asked: Search, address: Address, title: str, name: str, offered: _Options, entry: str = "") -> Group:
    """Build a filter with "All", the offered choices, and the current value if it is not among them."""
    chosen = [term for term in asked.terms if term.field == name]
    choices = [Choice(_("All"), address(asked.replaced(name)), not chosen)]
    for label, value in offered:
        term = Term(name, (value,))
        choices.append(Choice(label, address(asked.replaced(name, value)), chosen == [term]))
    if chosen and not any(choice.selected for choice in choices):
        label = " ".join(str(term).replace(f"{name}:", "", 1) for term in chosen)
        choices.append(Choice(_truncate_label(label), address(asked), selected=True))
    return Group(title, choices, name if entry else "", entry, str(asked.replaced(name)))


def _name_options(names: Iterable[str]) -> _Options:
    return [(_truncate_label(name), Value.of(name)) for name in names]


def _truncate_label(name: str) -> str:
    return visible(name if len(name) <= MAX_LABEL_LENGTH else f"{name[:MAX_LABEL_LENGTH]}…")


def _exact_name_options(names: Iterable[str]) -> _Options:
    """Return choices that match these names exactly, so that they do not match the suffix of a longer name."""
    return [(_truncate_label(name), Value(name, exact=True)) for name in names]


def _number_options(texts: Iterable[str]) -> _Options:
    return [(text, Value(text)) for text in texts]


def _time_options() -> _Options:
    return [
        (_("last 10 minutes"), Value("10m")),
        (_("last hour"), Value("1h")),
        (_("last 24 hours"), Value("24h")),
        (_("last 7 days"), Value("7d")),
    ]


class Chip(NamedTuple):
    """A search term, and the URL of the same search without it."""

    label: str
    address: str


def build_chips(asked: Search, address: Address) -> list[Chip]:
    return [Chip(visible(term), address(asked.without(term))) for term in asked.terms]


#: Parameters in links from other pages, as terms of the search language.
PARAMETERS: dict[str, Callable[[str], Any]] = {
    "state": lambda text: f"state:{Value(text.lower())}",
    "is": lambda text: str(Term("is", (Value.of(text),))),
    "queue": lambda text: str(Term("queue", (Value.of(text),))),
    "function": lambda text: str(Term("function", (Value(text, exact=True),))),
    "errors": lambda text: f"error:{'none' if text == 'no' else 'any'}",
    "worker": lambda text: str(Term("worker", (Value.of(text),))),
    "key": lambda text: str(Term("key", (Value.of(text),))),
}


def search_text_from_query(parameters: Any) -> str:
    """The search text for a query string. It combines `q`, the parameters of other pages, and the form of a filter."""
    parts = [parameters.get("q", "").strip()]
    parts += [term(text) for name, term in PARAMETERS.items() if (text := parameters.get(name, ""))]
    if (name := parameters.get("field", "")) and (text := parameters.get("value", "").strip()):
        is_plain = " " not in text or text.startswith('"')
        parts.append(f"{name}:{text if is_plain else Value(text, exact=True)}")
    return " ".join(filter(None, parts))
