"""The search language: `state:dead function:send_receipt -queue:email after:2h payload.order_id:42 "a word"`.

A task must match all terms. A term is a field, a colon and one or more values (`state:dead,canceled`), or a bare word,
which matches the start of an id, part of a function's path or the value of an argument. A leading minus negates a term.
Quoted values must match exactly. Consecutive words also match an argument whose value is those words. Invalid input is
never ignored: the error shows where the mistake is and how to correct it.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from difflib import get_close_matches
from types import SimpleNamespace
from typing import NamedTuple
from uuid import UUID

from django.apps import apps
from django.core.exceptions import ValidationError
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy, ngettext

from django_dhara.access import redaction
from django_dhara.conf import project
from django_dhara.encoding.jsonb import UNSTORABLE_CHARACTERS
from django_dhara.encoding.masking import MASK, SECRET_NAME
from django_dhara.encoding.objects import object_name
from django_dhara.encoding.typed import plain_key
from django_dhara.encoding.user_text import OPENING_QUOTES, QUOTED, UnclearText, either, unquote
from django_dhara.search.state_words import KINDS, STATES, suggest_term
from django_dhara.search.times import parse_moment
from django_dhara.tasks import parameters, registry, sensitive
from django_dhara.telemetry.task_warnings import WarningKind

#: Size limits: the number of characters per search, terms per search, and values per term.
MAX_LENGTH, MAX_TERMS, MAX_VALUES = 2000, 40, 100
#: The maximum length of a stored search. It is higher than `MAX_LENGTH` because `Search.at()` replaces relative times
#: such as `after:2h` with full timestamps.
MAX_STORED_LENGTH = MAX_LENGTH + 40 * MAX_TERMS

#: The internal field name for search words that have no `field:` prefix.
TEXT = "text"
PAYLOAD = "payload."
_ANY_PAYLOAD = "payload.…"

_HEX = re.compile(r"[0-9a-f][0-9a-f-]{3,35}", re.IGNORECASE)
_NUMBER = re.compile(r"(>=|<=|>|<)?(-?\d{1,9})|(-?\d{1,9})\.\.(-?\d{1,9})")
_NAME = re.compile(r"payload\.[^\s:\",]+|[A-Za-z_]+(?:\.[^\s:\",]*)?")
#: The start of an argument as the admin shows it, such as `order_id=26`, or with a colon, like any other field.
_ARGUMENT = re.compile(r"([^\W\d]\w*)((?:\.\w+)*)([=:])")
#: Matches values that can be written without quotes.
_PLAIN = re.compile(rf"(?![-\[{{]|(?:AND|OR|NOT)$)[^\s{OPENING_QUOTES},\\:*<=>]+")


class Value(NamedTuple):
    """One value of a search term. `exact` is True if the value was quoted."""

    text: str
    exact: bool = False

    def __str__(self) -> str:
        return '"' + self.text.replace("\\", "\\\\").replace('"', '\\"') + '"' if self.exact else self.text

    @property
    def is_pattern(self) -> bool:
        """Whether the value has a wildcard. Inside quotes, `*` is an ordinary character."""
        return "*" in self.text and not self.exact

    @classmethod
    def of(cls, text: object) -> Value:
        """Create a value that matches exactly this text. It is quoted only if necessary."""
        return cls(str(text), not _PLAIN.fullmatch(str(text)))


@dataclass(frozen=True, slots=True)
class Term:
    """A field and its values. A task must match one of the values, or none of them if the term is negated."""

    field: str
    values: tuple[Value, ...]
    negated: bool = False

    def __str__(self) -> str:
        values = ",".join(map(str, self.values))
        return f"{'-' if self.negated else ''}{'' if self.field == TEXT else self.field + ':'}{values}"

    @property
    def texts(self) -> list[str]:
        return [value.text for value in self.values]


@dataclass(frozen=True, slots=True)
class Search:
    """A parsed search. Converting it to a string and parsing that string produces an equal search."""

    terms: tuple[Term, ...] = ()

    def __str__(self) -> str:
        return " ".join(map(str, self.terms))

    def __bool__(self) -> bool:
        return bool(self.terms)

    def of(self, field: str) -> list[Term]:
        """Return the terms for this field, except negated ones."""
        return [term for term in self.terms if term.field == field and not term.negated]

    @property
    def reads_arguments(self) -> bool:
        """Whether the search compares arguments. A bare word does, unless the arguments are redacted."""
        fields = {term.field for term in self.terms}
        return any(field.startswith(PAYLOAD) for field in fields) or (TEXT in fields and not redaction.is_redacting())

    def without(self, term: Term) -> Search:
        return Search(tuple(other_term for other_term in self.terms if other_term != term))

    def replaced(self, field: str, *values: Value) -> Search:
        """Return a copy in which the field has only the given values. If no values are given, remove the field."""
        other_terms = tuple(other_term for other_term in self.terms if other_term.field != field)
        return Search((*other_terms, Term(field, values)) if values else other_terms)

    def at(self, now: datetime) -> Search:
        """Return a copy with absolute times instead of relative ones, so that its meaning does not change over time."""

        def make_absolute(term: Term) -> Term:
            if term.field not in _TIME_FIELDS:
                return term
            return replace(
                term, values=tuple(Value(parse_moment(text, now).isoformat(), exact=True) for text in term.texts)
            )

        return Search(tuple(map(make_absolute, self.terms)))


class SearchProblem(NamedTuple):
    """An error in the text of a search."""

    #: The zero-based offset of the invalid part, and its text.
    position: int
    word: str
    message: str
    #: A suggested replacement for `word`, or an empty string if there is none.
    instead: str = ""


class SearchError(ValueError):
    """Raised when the text of a search is not valid."""

    def __init__(self, text: str, problems: list[SearchProblem]) -> None:
        super().__init__(" ".join(problem.message for problem in problems))
        self.text = text
        self.problems = problems

    @property
    def corrected(self) -> str:
        """Return the text with all suggestions applied, or an empty string if that does not make it valid."""
        if not all(problem.instead for problem in self.problems):
            return ""
        text = self.text
        for problem in reversed(self.problems):
            end = problem.position + len(problem.word)
            text = text[: problem.position] + problem.instead + text[end:]
        try:
            parse(text)
        except SearchError:
            return ""
        return text


class _InvalidTerm(Exception):
    """Raised for an invalid term. It may suggest replacing the substring `part` with `instead`."""

    def __init__(self, message: str, part: str = "", instead: str = "") -> None:
        super().__init__(message)
        self.part, self.instead = part, instead


class Field(NamedTuple):
    """A field of the search language."""

    #: A function that returns the normalized value, or raises `_InvalidTerm`.
    check: Callable[[Value], Value]
    example: str
    help: object


def _check_word(value: Value) -> Value:
    if not value.text:
        raise _InvalidTerm(_("Expected a word here."))
    return value


def _check_text(value: Value) -> Value:
    if not value.text:
        raise _InvalidTerm(_("Expected a value after the colon."))
    return value


def _check_argument(value: Value) -> Value:
    if not value.exact and value.text.startswith(("[", "{")) and not {"]", "}"} & {*value.text}:
        raise _InvalidTerm(_("Search for one value of a list or an object, as in ids.0=26. Put other text in quotes."))
    return value


def _check_choice(field: str, choices: tuple[str, ...]) -> Callable[[Value], Value]:
    def check(value: Value) -> Value:
        word = _check_text(value).text.lower()
        if word not in choices:
            message = _("“%(word)s” is not a valid value. Choose from: %(choices)s.")
            suggestion = suggest_term(word) or "".join(
                f"{field}:{suggestion}" for suggestion in get_close_matches(word, choices, 1)
            )
            raise _InvalidTerm(
                message % {"word": value.text, "choices": ", ".join(choices)}, f"{field}:{value.text}", suggestion
            )
        return Value(word)

    return check


def _check_number(value: Value) -> Value:
    if not _NUMBER.fullmatch(value.text):
        raise _InvalidTerm(_("“%s” is not a number. Use 5, >=5, <5 or 1..5.") % value.text)
    low, range_separator, high = value.text.partition("..")
    if range_separator and int(low) > int(high):
        message = _("The range “%(given)s” is empty. Put the smaller number first: %(instead)s.")
        raise _InvalidTerm(message % {"given": value.text, "instead": f"{high}..{low}"})
    return Value(value.text)


def _check_time(value: Value) -> Value:
    try:
        parse_moment(value.text, datetime.now(UTC))
    except UnclearText as error:
        raise _InvalidTerm(str(error)) from None
    except ValueError:
        message = _(
            "“%s” is not a valid time. Examples: 2h (two hours ago), 3d, today, 14:00, 2026-11-30, 2026-11-30T14:00."
        )
        raise _InvalidTerm(message % value.text) from None
    return value


def _check_id(value: Value) -> Value:
    if not is_id(value.text):
        raise _InvalidTerm(_("“%s” is not a valid id. Enter at least its first four digits.") % value.text)
    return Value(value.text.lower())


def _check_full_id(value: Value) -> Value:
    try:
        return Value(str(UUID(value.text)))
    except ValueError:
        raise _InvalidTerm(_("“%s” is not a valid id. This field requires a full id.") % value.text) from None


def _check_object(value: Value) -> Value:
    label, _colon, key = value.text.partition(":")
    try:
        model = apps.get_model(label)
        field = model._meta.pk  # noqa: SLF001
        name = object_name(model, plain_key(SimpleNamespace(**{field.attname: field.to_python(key or None)}), field))
    except (LookupError, TypeError, ValueError, ValidationError):
        key = ""
    if not key:
        raise _InvalidTerm(_("“%s” is not an object. Use its app, model and id, as in shop.order:26.") % value.text)
    listed = {each.lower() for each in project.read_with_fallbacks().searchable_models}
    allowed = {object_name(each, "") for each in apps.get_models() if each._meta.label_lower in listed}  # noqa: SLF001
    if redaction.is_redacting() and f"{name.partition(':')[0]}:" not in allowed:
        message = _('Arguments are redacted. To allow this search, add %s to DHARA["SEARCHABLE_MODELS"].')
        raise _InvalidTerm(message % name.partition(":")[0])
    return Value(name) if _PLAIN.fullmatch(name.replace(":", "")) else Value(name, exact=True)


def is_id(text: str) -> bool:
    """Return whether the text is an id or an id prefix."""
    return bool(_HEX.fullmatch(text)) and 4 <= len(text.replace("-", "")) <= 32


FIELDS: Mapping[str, Field] = {
    "state": Field(
        _check_choice("state", STATES),
        "state:dead,canceled",
        gettext_lazy(
            "ready, scheduled, retrying, waiting, pending (any of those), held, running, completed, dead or canceled"
        ),
    ),
    "function": Field(
        _check_text,
        "function:send_receipt",
        gettext_lazy("the function's path, or the part after a dot; * matches anything"),
    ),
    "queue": Field(_check_text, "-queue:email", gettext_lazy("the queue's name; a leading minus excludes it")),
    "error": Field(_check_text, "error:Timeout", gettext_lazy("part of the last error's class name, “any”, or “none”")),
    "warning": Field(
        _check_choice("warning", ("any", *WarningKind.values)),
        "warning:any",
        gettext_lazy("a kind of warning, or “any”"),
    ),
    "after": Field(_check_time, "after:2h", gettext_lazy("enqueued after: 30m, 2h, 3d ago, 14:00, today, 2026-11-30")),
    "before": Field(_check_time, "before:2026-11-30", gettext_lazy("enqueued before")),
    "finished_after": Field(_check_time, "finished_after:30m", gettext_lazy("ended after")),
    "finished_before": Field(_check_time, "finished_before:14:00", gettext_lazy("ended before")),
    "failed_after": Field(_check_time, "failed_after:1h", gettext_lazy("had a failed or lost run after")),
    "warned_after": Field(_check_time, "warned_after:1h", gettext_lazy("got a warning after")),
    "priority": Field(
        _check_number, "priority:>=10", gettext_lazy("a number, a comparison (<, <=, >, >=), or a range (1..5)")
    ),
    "attempts": Field(_check_number, "attempts:>2", gettext_lazy("the number of attempts, as shown in the list")),
    "worker": Field(
        _check_text, "worker:box7", gettext_lazy("the worker's id (a prefix is enough), name, host, or host:pid")
    ),
    "is": Field(
        _check_choice("is", KINDS),
        "is:scheduled",
        gettext_lazy(
            "ready, scheduled, retrying, suspect (was running when a worker died), late (its lease expired), "
            "stopping, held, awaiting (waiting for other tasks), in_line (held by a limit), waiting (at a sleep, a "
            "message or a call), failing (unfinished after an error), dead_letter"
        ),
    ),
    "waits": Field(_check_text, "waits:paid", gettext_lazy("the name of the sleep, message or call that it waits at")),
    "key": Field(_check_text, "key:receipt-7", gettext_lazy("the idempotency key")),
    "id": Field(_check_id, "id:018f", gettext_lazy("at least the first four digits of the id")),
    "parent": Field(_check_full_id, "parent:018f2c3a-…", gettext_lazy("the id of the task that enqueued it")),
    "object": Field(_check_object, "object:shop.order:…", gettext_lazy("a model instance among the arguments, by id")),
    "backend": Field(_check_text, "backend:default", gettext_lazy("an alias in TASKS")),
    "fingerprint": Field(
        _check_text,
        "fingerprint:9f3a",
        gettext_lazy("identifies errors with the same class and location; a prefix is enough"),
    ),
    _ANY_PAYLOAD: Field(
        _check_argument,
        "payload.order_id:42",
        gettext_lazy("an argument, by name or position; dots lead to nested values; order_id=42 works, too"),
    ),
}
_TIME_FIELDS = {"after", "before", "finished_after", "finished_before", "failed_after", "warned_after"}


def parse(text: str, *, is_kept: bool = False) -> Search:
    """Parse a search.

    Args:
        is_kept: whether this is a stored search. It may exceed `MAX_LENGTH`, because its times have been made absolute.

    Raises:
        SearchError: the text is not valid. The exception lists all errors in the order in which they appear.
    """
    max_length = MAX_STORED_LENGTH if is_kept else MAX_LENGTH
    if len(text) > max_length:
        message = _("A search can have at most %(most)s characters. This one has %(length)s.")
        raise SearchError(text, [SearchProblem(0, "", message % {"most": max_length, "length": len(text)})])
    terms: list[Term] = []
    problems: list[SearchProblem] = []
    for word in _split_words(text):
        term = _parse_term(word, problems)
        if term and (term.field == TEXT or term not in terms):  # a value with spaces may repeat a word
            terms.append(term)
    if len(terms) > MAX_TERMS:
        problems.append(SearchProblem(0, "", _("A search can have at most %s terms.") % MAX_TERMS))
    if problems:
        raise SearchError(text, problems)
    return Search(tuple(terms))


def redact(text: str) -> str:
    """Mask the values of a stored search that are hidden today."""
    return " ".join(map(_redact_word, _split_words(text)))


def _redact_word(match: re.Match[str]) -> str:
    word, hides_arguments = match[0], redaction.is_redacting()
    if not (field := re.match(rf"-?({_NAME.pattern}):", word)):
        names_function = any(word.removeprefix("-") in task.module_path for task in registry.importable())
        return MASK if hides_arguments and not names_function else word
    if field[1].startswith(PAYLOAD):
        is_hidden = hides_arguments or any(map(sensitive.is_secret_anywhere, field[1].split(".")[1:]))
    else:
        is_hidden = field[1] == "object" and hides_arguments and _parse_term(match, []) is None
    return field[0] + MASK if is_hidden else word


def _split_words(text: str) -> Iterator[re.Match[str]]:
    """Find the whitespace-separated parts of a search. Spaces inside quotes do not separate words."""
    return re.finditer(rf'(?:(?<![^\s:,=-])(?:{QUOTED})|"(?:[^"\\]|\\.)*"?|[^\s"])+', text, re.DOTALL)


def _parse_term(word: re.Match[str], problems: list[SearchProblem]) -> Term | None:
    """Parse a word into a term. If the word is invalid, append an error to `problems` and return None."""
    negated = word[0].startswith("-")
    try:
        name, colon, value_text = _split_field(word[0][negated:])
        if negated and not name:
            _check_is_not_a_field(value_text)
        values = _parse_values(value_text, max_values=1 if name in _TIME_FIELDS else MAX_VALUES, is_list=bool(colon))
        check = _get_field(name).check if colon else _check_word
        cleaned_values = tuple(map(check, _repeat_model(values) if name == "object" else values))
    except _InvalidTerm as error:
        instead = word[0].replace(error.part, error.instead, 1) if error.instead else ""
        problems.append(SearchProblem(word.start(), word[0], str(error), instead))
        return None
    return Term(name or TEXT, tuple(dict.fromkeys(cleaned_values)), negated)


def _repeat_model(values: Iterable[Value]) -> Iterator[Value]:
    """Read `shop.order:1,2` as `shop.order:1,shop.order:2`."""
    model = ""
    for value in values:
        text = value.text if ":" in value.text or not model else f"{model}:{value.text}"
        model = text.partition(":")[0]
        yield Value(text, exact=value.exact)


def _check_is_not_a_field(text: str) -> None:
    """Refuse `-state=dead` as plain text, which would exclude nothing. It is text unless `state` is a parameter."""
    name, equals, value = text.partition("=")
    if equals and name in FIELDS:
        raise _InvalidTerm(str(either(f"-{text}", f"-{name}:{value}", f"-{PAYLOAD}{name}:{value}")))


def _split_field(text: str) -> tuple[str, str, str]:
    """Split a word into `(field, colon, value)`. The first two are empty if the word has no field name."""
    if "\x00" in text:
        raise _InvalidTerm(_("A search cannot contain NUL characters."))
    if re.match(r"[\w.]*(?:!=|==|[<>]=)|[\w.]+[<>]|[<>][-+.]?\d|(?:AND|OR|NOT|[!=<>]+)$", text):
        raise _InvalidTerm(
            _("This operator is not supported. Use name=value, a leading minus to exclude, or quotes for text.")
        )
    if (argument := _ARGUMENT.match(text)) and _is_argument(argument[1], argument[3]):
        if argument[3] == "=" and re.match(rf"[^{OPENING_QUOTES},\[]*,.", text):  # 9,90 may be one value or two
            raise _InvalidTerm(
                _("Write name=value without commas, or payload.name:a,b for several values. Put text in quotes.")
            )
        return f"{PAYLOAD}{argument[1]}{argument[2]}", ":", text[argument.end() :].removesuffix(",")
    match = _NAME.match(text)
    if match and text[match.end() : match.end() + 1] == ":":
        name = match.group()
        return (name if name.startswith(PAYLOAD) else name.lower()), ":", text[match.end() + 1 :]
    if ":" in text and text[0] not in OPENING_QUOTES:
        raise _InvalidTerm(
            _("The text before the colon is not a field name. To search for literal text, put it in quotes.")
        )
    if re.match(r"[\w.]+\(\w+=", text):
        raise _InvalidTerm(_("Leave out the parentheses, as in: ship order_id=26"))
    return "", "", text


def _is_argument(name: str, separator: str) -> bool:
    """Return whether `name:…` or `name=…` means an argument. The fields of the language take precedence."""
    if name == "payload" or (separator == ":" and name.lower() in FIELDS):
        return False
    return name in parameters.all_names() or (separator == "=" and name not in FIELDS)


def _get_field(name: str) -> Field:
    if name.startswith(PAYLOAD) and all(name.removeprefix(PAYLOAD).split(".")):
        if redaction.is_redacting():
            raise _InvalidTerm(
                _("You cannot search by task arguments, because they are redacted and the results could reveal them.")
            )
        if SECRET_NAME.search(name):
            raise _InvalidTerm(_("You cannot search by “%s”, because it is a secret.") % name.removeprefix(PAYLOAD))
        return FIELDS[_ANY_PAYLOAD]
    if name in FIELDS and name != _ANY_PAYLOAD:
        return FIELDS[name]
    arguments = () if redaction.is_redacting() else parameters.all_names()
    suggestion = get_close_matches(name, [*FIELDS, *arguments], 1, 0.8) or get_close_matches(name, FIELDS, 1, 0.5)
    if suggestion:
        message = _("There is no field “%(name)s”. Did you mean %(near)s?") % {"name": name, "near": suggestion[0]}
        raise _InvalidTerm(message, name, suggestion[0] if suggestion[0] != _ANY_PAYLOAD else "")
    message = _(
        "There is no field “%(name)s”. Valid fields are: %(fields)s. To search for literal text, put it in quotes."
    )
    raise _InvalidTerm(message % {"name": name, "fields": ", ".join(FIELDS)})


def _parse_values(text: str, max_values: int, *, is_list: bool) -> tuple[Value, ...]:
    """Parse the values of a term. In a bare word, commas are ordinary characters."""
    pattern = rf'({QUOTED})|(?![{OPENING_QUOTES}])([^"{"," * is_list}]+)'
    values: list[Value] = []
    end = 0
    for match in re.finditer(pattern, text, re.DOTALL):
        separator = text[end : match.start()]
        if separator != ("," if values else ""):
            break
        quoted_text, unquoted_text = match.groups()
        values.append(Value(unquoted_text) if quoted_text is None else Value(_unescape(quoted_text), exact=True))
        end = match.end()
    if end < len(text) or not values:
        raise _syntax_error(text, is_word=not is_list)
    if len(values) > max_values:
        raise _InvalidTerm(
            ngettext("This field takes only one value.", "This field takes at most %(most)s values.", max_values)
            % {"most": max_values}
        )
    return tuple(values)


def _unescape(quoted: str) -> str:
    """Return the text inside the quotes. The admin shows invisible characters as escape sequences."""
    if not quoted.startswith('"'):
        return unquote(quoted)
    escape = r"\\(?:[bfnrt]|x[0-9a-f]{2}|u[0-9a-f]{4}|(.))"
    text = re.sub(
        escape, lambda match: match[1] or match[0].encode().decode("unicode_escape"), quoted[1:-1], flags=re.DOTALL
    )
    if UNSTORABLE_CHARACTERS.search(text):
        raise _InvalidTerm(_("A search cannot contain NUL characters."))
    return text


def _syntax_error(text: str, *, is_word: bool) -> _InvalidTerm:
    if not text:
        return _InvalidTerm(_("Expected a word here.") if is_word else _("Expected a value after the colon."))
    if text.replace('\\"', "").count('"') % 2 or (text[0] in OPENING_QUOTES and not re.match(QUOTED, text)):
        return _InvalidTerm(_("A closing quote is missing."))
    if any(quote in text for quote in OPENING_QUOTES):
        return _InvalidTerm(_('Quotes must enclose the whole value. Use \\" for a quote inside a value.'))
    return _InvalidTerm(_("A value is missing before or after a comma."))
