"""Converts search terms to query filters. All values are passed as SQL parameters."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from datetime import datetime
from functools import partial, reduce
from operator import and_, or_
from typing import Any
from uuid import UUID

from django.contrib.postgres.fields import ArrayField
from django.db.models import BooleanField, Case, Exists, F, Func, OuterRef, Q, QuerySet, TextField, Value, When
from django.db.models.expressions import RawSQL
from django.db.models.functions import Coalesce, Now
from django.db.models.lookups import (
    Exact,
    GreaterThan,
    GreaterThanOrEqual,
    IRegex,
    LessThan,
    LessThanOrEqual,
    Regex,
    StartsWith,
)

from django_dhara.access import redaction
from django_dhara.access.stored_secrets import shows_key, shows_part
from django_dhara.encoding.user_text import JSON_WORDS
from django_dhara.models import Attempt, RunLog, Worker
from django_dhara.models.logs import WARNING_KIND
from django_dhara.models.tasks import HAS_FAILED, OBJECTS
from django_dhara.search import language
from django_dhara.search.language import PAYLOAD, TEXT, Search, Term, is_id
from django_dhara.search.state_words import Pending, shown_state
from django_dhara.search.times import parse_moment
from django_dhara.states import EXPECTED, QUEUED, RESOLVED, State
from django_dhara.steps.waiting import CURRENT_WAIT
from django_dhara.tasks import parameters
from django_dhara.tasks.scopes import SEPARATOR

#: The maximum number of workers that one name can match.
MAX_WORKERS = 1000

#: The number of attempts as shown in the task list: failed and lost runs, plus the current or successful run.
ATTEMPTS = F("failures") + F("lost") + Case(When(state__in=("RUNNING", "COMPLETED"), then=1), default=0)

IS_FAILING = Q(RawSQL(HAS_FAILED, (), BooleanField()))  # noqa: S611 - a constant
_IS_CONDITIONS = {
    "ready": Q(state=State.PENDING, run_at__lte=Now()),
    "scheduled": Q(state=State.PENDING, run_at__gt=Now()),
    "retrying": Q(state__in=QUEUED, failures__gt=0),
    "suspect": Q(state=State.PENDING, lost__gt=0),
    "late": Q(state=State.RUNNING, lease_until__lt=Now()),
    "stopping": Q(state=State.RUNNING, cancel_requested_at__isnull=False),
    "failing": IS_FAILING,
    "dead_letter": Q(state=State.DEAD) & ~Q(error_fingerprint__startswith=RESOLVED),
}
#: The filters for the `is:` values that match HELD tasks.
HELD_KINDS = {"awaiting": Q(awaits__isnull=False), "in_line": Q(awaits__isnull=True)}
HELD_KINDS["held"] = HELD_KINDS["awaiting"] | Q(run_at__lte=Now())

_TIME_LOOKUPS = {
    "after": "enqueued_at__gte",
    "before": "enqueued_at__lt",
    "finished_after": "finished_at__gte",
    "finished_before": "finished_at__lt",
}

#: The number of characters of a value that the task list shows.
_SHOWN_LENGTH = 40
_JSON_NUMBER = re.compile(r"-?(0|[1-9][0-9]*)(\.[0-9]+)?")
_UUID = re.compile(r"[0-9a-fA-F]{8}(-?[0-9a-fA-F]{4}){4}[0-9a-fA-F]{8}")
_IS_NUMBER = "(payload #> %s::text[] = %s::jsonb) IS TRUE"
_HAS_VALUE = (
    "strict $ ? (exists(@.args.**{1 to 10} ? (@ == $text || @ == $other))"
    " || exists(@.kwargs.**{1 to 10} ? (@ == $text || @ == $other)))"
)
_MAIL_HAS_VALUE = f"$.args[0][*] ? ({' || '.join(f'@.{name} == $text' for name in redaction.SHOWN_MAIL_FIELDS)})"
_SEARCHED_PATH = "CASE WHEN function = ANY(%s::text[]) THEN %s::jsonpath ELSE %s::jsonpath END"

_COMPARISONS = {">": GreaterThan, ">=": GreaterThanOrEqual, "<": LessThan, "<=": LessThanOrEqual, "": Exact}


def conditions(search: Search, alias: str, now: datetime) -> Q:
    """Return the filter that selects the tasks that match a search.

    Args:
        alias: the database in which to look up workers by name.
        now: the reference point for relative times such as "2h".
    """

    def match_term(term: Term) -> Q:
        if term.field == "warned_after":
            condition = _has_row_in(find_warnings_of(search, [term], now))
        elif term.field == "failed_after":
            condition = _has_row_in(Attempt.objects.filter(ended_at__gte=parse_moment(term.texts[0], now)))
        else:
            condition = reduce(or_, (_value_condition(term.field, value, alias, now) for value in term.values))
        return ~condition if term.negated else condition

    def match_phrase(terms: Sequence[Term]) -> Q:
        """`ship Ann Lee` is three terms, a single value, or a value with one term before or after it."""
        readings = [terms, [_join(terms)]] if terms[1:] else [terms]
        readings += [[terms[0], _join(terms[1:])], [_join(terms[:-1]), terms[-1]]] if terms[2:] else []
        return reduce(or_, (reduce(and_, map(match_term, each)) for each in readings))

    return reduce(and_, map(match_phrase, _split_phrases(search.terms)), Q())


def _split_phrases(terms: Iterable[Term]) -> list[list[Term]]:
    """Group the terms that may be one value with spaces, as in `Ann Lee` or `name=Ann Lee`."""
    phrases: list[list[Term]] = []
    for term in terms:
        if phrases and term.field == TEXT and _is_word(term) and _is_word(phrases[-1][0]):
            phrases[-1].append(term)
        else:
            phrases.append([term])
    return phrases


def _is_word(term: Term) -> bool:
    is_plain = not (term.negated or term.values[1:] or term.values[0].exact)
    return is_plain and (term.field == TEXT or term.field.startswith(PAYLOAD))


def _join(terms: Sequence[Term]) -> Term:
    return Term(terms[0].field, (language.Value(" ".join(term.texts[0] for term in terms), exact=True),))


def _value_condition(field: str, value: language.Value, alias: str, now: datetime) -> Q:
    if field in _TIME_LOOKUPS:
        return Q((_TIME_LOOKUPS[field], parse_moment(value.text, now)))
    if field == "is" and value.text in HELD_KINDS:
        return Q(state=State.HELD) & HELD_KINDS[value.text]
    if field == "waits" or (field, value.text) == ("is", "waiting"):
        return _match_wait(value if field == "waits" else None)
    if field == "worker":
        by_name = Q(worker_id__in=find_worker_ids(value, alias))
        return by_name | _match_id_prefix("worker_id", value.text) if is_id(value.text) else by_name
    if field.startswith(PAYLOAD):
        return _match_argument(field.removeprefix(PAYLOAD).split("."), value)
    return _CONDITIONS.get(field, partial(_match_column, field))(value)


def _has_row_in(rows: QuerySet[Any]) -> Q:
    return Q(Exists(rows.filter(task_id=OuterRef("id"))))


def _match_state(state: str) -> Q:
    if state not in Pending.values:
        return Q(state=state)
    if state == Pending.READY:
        return _IS_CONDITIONS["ready"]
    return Q(state__in=QUEUED, run_at__gt=Now()) & Q(Exact(shown_state(), state))


def _match_wait(value: language.Value | None) -> Q:
    """Return a filter for the tasks that are asleep at a wait with this name, or at any wait if there is no name."""
    name = RawSQL(f"coalesce((SELECT step.name {CURRENT_WAIT}), '')", (), TextField())  # noqa: S611 - a constant
    if value is None or (not value.exact and not value.text.strip("*")):
        return Q(snoozed__gt=0) & ~Q(Exact(name, ""))
    return Q(snoozed__gt=0) & Q(_match_whole(name, value))


def _match_whole(text: Any, value: language.Value) -> Regex | Exact[Any]:
    return Regex(text, f"^{_to_regex(value.text)}$") if value.is_pattern else Exact(text, value.text)


def _match_word(value: language.Value) -> Q:
    condition = _match_id_prefix("id", value.text) if looks_like_id(value) else _match_part("function", value)
    return (
        condition if redaction.is_redacting() else condition | _match_any_argument(value) | _match_recipient(value.text)
    )


def _match_argument(path: list[str], value: language.Value) -> Q:
    """Return a filter for an argument. A name also matches an argument that was passed by position."""
    condition = _match_visible(path, value)
    for position, functions in parameters.functions_by_position(path[0]).items():
        condition |= _match_visible([str(position), *path[1:]], value) & Q(function__in=functions)
    condition &= ~Q(function__in=redaction.mail_functions())
    return condition | _match_recipient(value.text) if path == ["to"] else condition


def _match_visible(path: list[str], value: language.Value) -> Q:
    # A longer prefix than the list shows could be extended letter by letter, into a secret that is spelled differently.
    is_probe = _is_prefix(value) and len(value.text) > _SHOWN_LENGTH + 1
    condition = "part.path = %s::text[]" + " AND NOT EXISTS (SELECT FROM secret)" * is_probe
    return _match_path(path, value) & shows_part(condition, _full_path(path))


def _is_prefix(value: language.Value) -> bool:
    """Return whether the value was copied from the list of tasks, which has shortened it."""
    return value.text.endswith("…") and len(json.dumps(value.text[:-1])) >= _SHOWN_LENGTH


def _match_path(path: list[str], value: language.Value) -> Q:
    if _is_prefix(value):
        return Q(StartsWith(_argument_as_text(path), value.text[:-1]))
    if not value.text:  # a missing argument has no text either
        return Q(Exact(_argument_as_text(path, " #> "), '""'))
    condition, other = Q(Exact(_argument_as_text(path), Value(value.text))), _other_form(value)
    if _JSON_NUMBER.fullmatch(value.text) and not value.exact:  # 26 equals 26.0
        return condition | Q(RawSQL(_IS_NUMBER, (_full_path(path), value.text), BooleanField()))  # noqa: S611 - the values are bound
    return condition | Q(Exact(_argument_as_text(path, " #> "), other)) if other else condition


def _other_form(value: language.Value) -> str | None:
    """Return the JSON of the value that the text stands for, if that is a UUID in another spelling, a bool or None."""
    if _UUID.fullmatch(value.text) and (key := str(UUID(value.text))) != value.text:
        return f'"{key}"'
    return None if value.exact else JSON_WORDS.get(value.text.capitalize(), "null" if value.text == "null" else None)


def _match_recipient(text: str) -> Q:
    """Return a filter for the emails to an address. Their argument `to` lists all recipients, with their names."""
    pattern = f"(^|[ <]){re.escape(text)}($|[,>])"
    is_mail = Q(function__startswith="django_dhara.mail.tasks.")
    return is_mail & Q(IRegex(_argument_as_text(["to"]), pattern)) if "@" in text else Q()


def _match_any_argument(value: language.Value) -> Q:
    """Return a filter for the tasks that have this text or number anywhere among their arguments.

    Only `args` and `kwargs` are searched. The rest of a payload may be private, like the body of an email.
    """
    other = value.text if _JSON_NUMBER.fullmatch(value.text) else _other_form(value)
    text = json.dumps(value.text)
    values = f'{{"text": {text}, "other": {other or text}}}'
    sql_text = f"coalesce(jsonb_path_exists(payload, {_SEARCHED_PATH}, %s::jsonb, true), false)"
    bound = [*redaction.mail_functions()], _MAIL_HAS_VALUE, _HAS_VALUE, values
    is_visible = shows_part("part.item IN (%s::jsonb, %s::jsonb)", text, other or text)
    return Q(RawSQL(sql_text, bound, BooleanField())) & is_visible  # noqa: S611 - the values are bound


def _match_object(value: language.Value) -> Q:
    return match_objects(value.text) & shows_part("part.item #>> '{}' = %s", value.text.partition(":")[2])


def match_objects(*names: str) -> Q:
    """Return a filter for the tasks that have one of these model instances as an argument. It can use an index."""
    return Q(RawSQL(f"{OBJECTS} IS NOT NULL AND {OBJECTS} ?| %s::text[]", (list(names),), BooleanField()))  # noqa: S611 - the values are bound


def find_warnings(kinds: Collection[str]) -> QuerySet[RunLog]:
    """Return the warnings of these kinds. The query can use the index `dhara_log_warnings`."""
    warnings, kind = RunLog.objects.filter(lease__lt=0), RawSQL(WARNING_KIND, (), TextField())  # noqa: S611 - a constant
    return warnings if "any" in kinds else warnings.alias(kind=kind).filter(kind__in=kinds)


def find_warnings_of(search: Search, since: Iterable[Term], now: datetime) -> QuerySet[RunLog]:
    """Return the warnings of the kinds that the search asks for, which are newer than these `warned_after` terms."""
    warnings = find_warnings(next((term.texts for term in search.of("warning")), ["any"]))
    return warnings.filter(*(Q(claimed_at__gte=parse_moment(term.texts[0], now)) for term in since))


def _match_function(value: language.Value) -> Q:
    plain = Q(function=value.text) | Q(function__endswith=f".{value.text}")
    return _match_name("function", value, plain, pattern=r"(^|\.){}$")


def _match_error(value: language.Value) -> Q:
    special_values = {"any": Q(error_class__isnull=False), "none": Q(error_class__isnull=True)}
    if value.exact:
        return Q(error_class=value.text)
    return special_values.get(value.text, _match_part("error_class", value))


def _match_part(column: str, value: language.Value) -> Q:
    """Return a filter for names that contain the value, in upper or lower case."""
    if value.is_pattern:
        return Q((f"{column}__iregex", _to_regex(value.text)))
    return Q((f"{column}__icontains", value.text))


def _match_fingerprint(value: language.Value) -> Q:
    bare, resolved, expected = (Q(error_fingerprint__startswith=each + value.text) for each in ("", RESOLVED, EXPECTED))
    return _match_name("error_fingerprint", value, bare | resolved | expected, pattern=f"^({EXPECTED}|{RESOLVED})?{{}}")


def _match_key(value: language.Value) -> Q:
    """Return a filter for an idempotency key in any scope."""
    key = Func(F("idempotency_key"), Value(SEPARATOR), 1, function="split_part", output_field=TextField())
    return Q(_match_whole(key, value), idempotency_key__isnull=False) & shows_key()


def _match_column(column: str, value: language.Value) -> Q:
    return _match_name(column, value, plain=Q((column, value.text)))


#: Maps each search field to the function that builds its filter. Other fields are compared with the column of the same
#: name.
_CONDITIONS: Mapping[str, Callable[[language.Value], Q]] = {
    TEXT: _match_word,
    "state": lambda value: _match_state(value.text.upper()),
    "is": lambda value: _IS_CONDITIONS[value.text],
    "function": _match_function,
    "error": _match_error,
    "warning": lambda value: _has_row_in(find_warnings([value.text])),
    "fingerprint": _match_fingerprint,
    "key": _match_key,
    "priority": lambda value: _match_number(F("priority"), value.text),
    "attempts": lambda value: _match_number(ATTEMPTS, value.text),
    "id": lambda value: _match_id_prefix("id", value.text),
    "object": _match_object,
    "parent": lambda value: Q(parent_id=UUID(value.text)),
}


def looks_like_id(value: language.Value) -> bool:
    """Return whether a search word without a field name should be treated as an id prefix.

    The word must contain a digit, because function paths rarely do.
    """
    return not value.exact and is_id(value.text) and any(map(str.isdigit, value.text))


def _match_name(column: str, value: language.Value, plain: Q, pattern: str = "^{}$") -> Q:
    """Return a filter for a name.

    A quoted value must match exactly, and a value that contains `*` is a wildcard pattern. For any other value, the
    `plain` filter is returned. `pattern` anchors the wildcard pattern, which must match at least what `plain` does.
    """
    if value.exact:
        return Q((column, value.text))
    if "*" in value.text:
        return Q((f"{column}__regex", pattern.format(_to_regex(value.text))))
    return plain


def _to_regex(pattern: str) -> str:
    # Merge consecutive asterisks, because a long run of them would make the regex very slow.
    return ".*".join(map(re.escape, re.split(r"\*+", pattern)))


def _match_number(number: Any, text: str) -> Q:
    """Build the condition for a numeric value such as 5, >=5 or 1..5."""
    if ".." in text:
        low, high = map(int, text.split(".."))
        return Q(GreaterThanOrEqual(number, low)) & Q(LessThanOrEqual(number, high))
    digits = text.lstrip("<>=")
    return Q(_COMPARISONS[text.removesuffix(digits)](number, int(digits)))


def id_range(text: str) -> tuple[UUID, UUID]:
    """Return the lowest and the highest id that start with this prefix."""
    digits = text.replace("-", "")
    return UUID(digits.ljust(32, "0")), UUID(digits.ljust(32, "f"))


def _match_id_prefix(column: str, text: str) -> Q:
    return Q((f"{column}__range", id_range(text)))


def _argument_as_text(path: list[str], operator: str = " #>> ") -> Coalesce:
    """Return an expression that extracts a task argument as text, or with the operator `#>` as JSON text."""
    keys = Value(_full_path(path), output_field=ArrayField(TextField()))
    text = Func(F("payload"), keys, arg_joiner=operator, template="(%(expressions)s)::text", output_field=TextField())
    return Coalesce(text, Value("", output_field=TextField()))


def _full_path(path: list[str]) -> list[str]:
    """Return a path within the payload. If it starts with a number, it refers to a positional argument."""
    return path if path[0] in ("args", "kwargs") else ["args" if path[0].isdecimal() else "kwargs", *path]


def find_worker_ids(value: language.Value, alias: str) -> Iterable[UUID]:
    """Return the ids of the workers with this name, host or host:pid."""
    condition = _match_column("name", value) | _match_column("host", value)
    host, _, pid = value.text.rpartition(":")
    if host and pid.isdecimal() and int(pid) < 2**31:
        condition |= Q(host=host, pid=int(pid))
    return list(
        Worker.objects.using(alias)
        .filter(condition)
        .order_by("-heartbeat_at")
        .values_list("id", flat=True)[:MAX_WORKERS]
    )
