"""The filters of the task list.

Each choice is a link that modifies the search text, so the filters and the search box always stay in sync.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from django.utils.html import format_html
from django.utils.translation import gettext as _

from django_dhara.admin.lists import Choice, Group
from django_dhara.admin.text import error_name, truncate
from django_dhara.database import sql, tuning
from django_dhara.database.fragments import skip_scan
from django_dhara.humanize import format_number
from django_dhara.models import AWAITING, IN_LINE, REJOINED, SUSPECTED, WAITING
from django_dhara.search import Search, Term, Value
from django_dhara.search.sources import USE_INDEXES
from django_dhara.search.state_words import NOT_DUE, SHOWN_STATE, SHOWN_STATES, Pending
from django_dhara.states import FINAL, State
from django_dhara.stats.current import COUNT_LIMIT

#: The maximum number of choices in a filter.
MAX_CHOICES = 30
#: The maximum length of a name in a filter.
MAX_LABEL_LENGTH = 60
#: The timeout for counting the tasks of all states.
COUNT_SECONDS = 0.5

#: A function that returns the URL of a search.
Address = Callable[[Search], str]


@dataclass(slots=True)
class FilterNames:
    """The names that the filters offer as choices. They are found without scanning the whole task table."""

    queue: list[str] = field(default_factory=list)
    function: list[str] = field(default_factory=list)
    error: list[str] = field(default_factory=list)
    worker: list[str] = field(default_factory=list)


# The recursive CTE emulates a skip scan: it reads one index entry for each queue that has pending tasks. All other
# names are collected from the newest tasks and the most recent dead tasks. This is raw SQL because the ORM does not
# support WITH RECURSIVE.
_FILTER_NAMES_SQL = f"""/* dhara:admin_known */
WITH RECURSIVE {skip_scan("waiting", "dhara_task", "backend, queue", WAITING)},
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
    names = FilterNames()
    for kind, text in sql.on(alias)(_FILTER_NAMES_SQL, {"choices": MAX_CHOICES}):
        getattr(names, kind).append(text)
    return names


def build_filters(asked: Search, names: FilterNames, address: Address) -> Iterator[Group]:
    build = partial(_build_filter, asked, address)
    states = [(str(state.label), Value(state.lower())) for state in SHOWN_STATES]
    yield _build_filter(with_state_terms(asked), partial(_tab_address, address), _("State"), "state", states)
    yield build(_("Queue"), "queue", _name_options(names.queue), example="email")
    yield build(_("Function"), "function", _exact_name_options(names.function), example="send_receipt")
    errors = [(_("any"), Value("any")), (_("none"), Value("none"))]
    errors += [(error_name(label), value) for label, value in _exact_name_options(names.error)]
    yield build(_("Error"), "error", errors, example="Timeout")
    times = {"10m": _("last 10 minutes"), "1h": _("last hour"), "24h": _("last 24 hours"), "7d": _("last 7 days")}
    yield build(_("Enqueued"), "after", [(label, Value(text)) for text, label in times.items()], example="2026-11-30")
    yield build(_("Priority"), "priority", [(text, Value(text)) for text in (">0", "0", "<0")], example=">=10")
    yield build(_("Attempts"), "attempts", [(text, Value(text)) for text in ("0", "1", ">1", ">4")], example="2..4")
    yield build(_("Worker"), "worker", _name_options(names.worker), example="box7:4711")
    yield build(_("Idempotency key"), "key", [], example="receipt-7")


def with_state_terms(asked: Search) -> Search:
    """Rewrite `is:ready` and `is:held`, which links use, as the terms that select their tabs."""
    tabs = {Term("is", (Value(name),)): Term("state", (Value(name),)) for name in ("ready", "held")}
    return Search(tuple(tabs.get(term, term) for term in asked.terms))


def _tab_address(address: Address, asked: Search) -> str:
    """Let the tab "Held" search for `is:held`, because `state:held` also finds the limited tasks of other tabs."""
    return address(Search(tuple(Term("is", t.values) if str(t) == "state:held" else t for t in asked.terms)))


#: The indexes to count: the condition and first columns of each, SQL for a row's tab, and the tabs that it counts for.
_INDEXES: list[tuple[str, str, str, Sequence[str]]] = [
    (WAITING, "backend, queue", SHOWN_STATE, Pending.values),
    (SUSPECTED, "backend, priority DESC", SHOWN_STATE, Pending.values),
    (REJOINED, "backend", SHOWN_STATE, NOT_DUE),
    (IN_LINE, "backend, queue", "CASE WHEN run_at <= statement_timestamp() THEN 'HELD' END", [State.HELD]),
    (AWAITING, "id", "'HELD'", [State.HELD]),
    ("state = 'RUNNING'", "worker_id", "'RUNNING'", [State.RUNNING]),
    *((f"state = '{state}' AND finished_at IS NOT NULL", "finished_at DESC", "state", [state]) for state in FINAL),
]
_COUNT_STATES = "/* dhara:admin_states */ " + " UNION ALL ".join(
    f"""SELECT {index}, tab, count(*), sum(count(*)) OVER () = {COUNT_LIMIT} FROM (
        SELECT {tab} AS tab FROM dhara_task WHERE {where} ORDER BY {order} LIMIT {COUNT_LIMIT}) AS few GROUP BY tab"""
    for index, (where, order, tab, _tabs) in enumerate(_INDEXES)
)


def with_counts(states: Group, alias: str) -> Group:
    """Add the number of tasks to the choice of each state. If counting takes too long, leave the numbers out."""
    try:
        with tuning.time_limit(alias, COUNT_SECONDS, **USE_INDEXES) as execute:
            rows = execute(_COUNT_STATES, {})
    except tuning.TooSlow:
        return states
    choices = [*states.choices]
    for place, state in enumerate(SHOWN_STATES, 1):  # the first choice is "All"
        own = [(count * (tab == state), is_full) for index, tab, count, is_full in rows if state in _INDEXES[index][3]]
        total = sum(count for count, _is_full in own)
        is_capped = total >= COUNT_LIMIT or any(is_full for _count, is_full in own)
        number = format_number(min(total, COUNT_LIMIT)) + "+" * is_capped if total or not is_capped else ""
        choices[place] = choices[place]._replace(label=format_html("{} <small>{}</small>", state.label, number))
    return states._replace(choices=choices)


_Options = Iterable[tuple[str, Value]]


def _build_filter(
    query: Search, build_url: Address, title: str, name: str, options: _Options, example: str = ""
) -> Group:
    """Build a filter. Its choices are "All" and the given options, plus the current value if that is not among them."""
    active_terms = [term for term in query.terms if term.field == name]
    choices = [Choice(_("All"), build_url(query.replaced(name)), not active_terms)]
    for label, value in options:
        term = Term(name, (value,))
        choices.append(Choice(label, build_url(query.replaced(name, value)), active_terms == [term]))
    if active_terms and not any(choice.selected for choice in choices):
        label = " ".join(str(term).replace(f"{name}:", "", 1) for term in active_terms)
        choices.append(Choice(truncate(label, MAX_LABEL_LENGTH), build_url(query), selected=True))
    return Group(title, choices, name if example else "", example, str(query.replaced(name)))


def _name_options(names: Iterable[str]) -> _Options:
    return [(truncate(name, MAX_LABEL_LENGTH), Value.of(name)) for name in names]


def _exact_name_options(names: Iterable[str]) -> _Options:
    """Return a filter option for each name. The options match the name exactly, not as a suffix of a longer name."""
    return [(truncate(name, MAX_LABEL_LENGTH), Value(name, exact=True)) for name in names]


def _name_term(name: str, text: str) -> str:
    return str(Term(name, (Value.of(text),)))


#: The query parameters that other pages use when they link to the task list. Each parameter is mapped to a function
#: that converts the parameter's value to a search term.
PARAMETERS: dict[str, Callable[[str], Any]] = {
    "state": lambda text: f"state:{Value(text.lower())}",
    **{name: partial(_name_term, name) for name in ("is", "queue")},
    "function": lambda text: str(Term("function", (Value(text, exact=True),))),
    "errors": lambda text: f"error:{'none' if text == 'no' else 'any'}",
    **{name: partial(_name_term, name) for name in ("worker", "key", "backend")},
}


def search_text_from_query(parameters: Any) -> str:
    """Build the search text by combining `q`, the parameters in `PARAMETERS` and any value entered in a filter."""
    parts = [_to_search_language(parameters.get("q", "").strip())]
    parts += [term(text) for name, term in PARAMETERS.items() if (text := parameters.get(name, ""))]
    if (name := parameters.get("field", "")) and (text := parameters.get("value", "").strip()):
        is_plain = " " not in text or text.startswith('"')
        parts.append(f"{name}:{text if is_plain else Value(text, exact=True)}")
    return " ".join(filter(None, parts))


def _to_search_language(text: str) -> str:
    """Rewrite what people type who do not know the search language: `ship(order_id=26)`, `order_id = 26` and `#26`."""
    if call := re.fullmatch(r"([\w.]+)\((.*)\)", text):
        text = f"{call[1]} {call[2]}".strip()
    return text if '"' in text else re.sub(r"(?<=\w) = (?=\S)", "=", re.sub(r"(?<!\S)#(?=\d)", "", text))
