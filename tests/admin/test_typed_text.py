"""Typed text gives the value that was meant, or a message. A value that a page shows can be typed back."""

from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from inspect import Parameter
from typing import Any, Literal
from uuid import UUID

import pydantic
import pytest
from django.core.exceptions import ValidationError
from django.core.management import CommandError, call_command, load_command_class
from django.utils import timezone, translation
from hypothesis import given, settings
from hypothesis import strategies as st

from django_dhara import humanize, search
from django_dhara.access.stored_call import StoredArgument
from django_dhara.admin.calls import load_calls, shorten
from django_dhara.admin.run_pages import inputs
from django_dhara.admin.run_pages.arguments_form import ArgumentField
from django_dhara.admin.text import exact_time
from django_dhara.encoding.annotations import Annotation
from django_dhara.encoding.typed import to_plain
from django_dhara.models import Task
from django_dhara.search.conditions import conditions
from django_dhara.search.times import parse_duration_seconds, parse_moment
from tests.app.models import Parcel
from tests.app.typed import untyped
from tests.support.rows import a_task

pytestmark = [pytest.mark.thorough, pytest.mark.oldest]

WORDS, KEY, MORNING = "*args", UUID(int=0xABC), datetime(2030, 1, 31, 7, 30, tzinfo=UTC)


@dataclass(frozen=True)
class Visit:
    at: datetime
    parcel: Parcel | None = None
    until: datetime = datetime.max


class Shift(pydantic.BaseModel):
    at: datetime
    local: pydantic.NaiveDatetime


@pytest.fixture(autouse=True)
def _in_berlin():
    with timezone.override("Europe/Berlin"):
        yield


def field_for(hint, stored=None):
    kind, hint = (Parameter.VAR_POSITIONAL, Any) if hint == WORDS else (Parameter.KEYWORD_ONLY, hint)
    return ArgumentField(Parameter("value", kind), Annotation("the value", hint), stored, "")


@pytest.mark.parametrize(
    ("language", "hint", "text", "value"),
    [
        ("de", Decimal, "9,90", Decimal("9.90")),
        ("de", Decimal, "9.90", Decimal("9.90")),
        ("de", Decimal, "1.234,5", Decimal("1234.5")),
        ("de", int, "1.234", 1234),
        ("de", list[float], '"9,90", "1,5"', [9.9, 1.5]),
        ("en", list[float], "1,2,3", [1.0, 2.0, 3.0]),
        ("en", list[int], "7,10,1001", [7, 10, 1001]),
        ("en", list[Literal["1", "2"]], '"1", "2"', ["1", "2"]),
        ("en", int | date, "20300131", 20300131),
        ("en", int | float, "1e6", 1e6),
        ("en", timedelta | str, "90", timedelta(seconds=90)),
        ("fr", float, "1\u202f234,5", 1234.5),
        ("de", list[Decimal], "9,90; 12,50", [Decimal("9.90"), Decimal("12.50")]),
        ("en", list[float], "1.5,2.5, 3", [1.5, 2.5, 3.0]),
        ("en", list[int], "1,000; 2,500", [1000, 2500]),
        ("en", list[int], "101, 102\n103,4", [101, 102, 103, 4]),
        ("en", list[str], '"Doe, Ann", O\'Neil, “a, b”, "",', ["Doe, Ann", "O'Neil", "a, b", ""]),
        ("en", list[str] | None, "None", None),
        ("en", list[int | None], "1,000; None;", [1000, None]),
        ("en", list[str], '"Doe, Ann"\r\n"a; b"\r\nRoe', ["Doe, Ann", "a; b", "Roe"]),
        ("en", list[str], "a, b,\r\nc, d\r\n", ["a", "b", "c", "d"]),
        ("en", list[bool | None], "[True, None]", [True, None]),
        ("en", timedelta, "3,600", timedelta(hours=1)),
        ("en", timedelta, "3 600", timedelta(hours=1)),
        ("de", timedelta, "1,5 h", timedelta(minutes=90)),
        ("de", date, "31.01.2030", date(2030, 1, 31)),
        ("de", datetime, "31.01.2030 08:30", MORNING),
        ("en", list[datetime], "2030-01-31 08:30", [MORNING]),
        ("en", dict[str, Visit], '{"a": {"at": "2030-01-31 08:30"}}', {"a": Visit(MORNING)}),
        (
            "en",
            Shift,
            '{"at": "2030-01-31 08:30", "local": "2030-01-31 08:00"}',
            Shift(at=MORNING, local=datetime(2030, 1, 31, 8)),
        ),
        ("en", Decimal | int, "12345678901234567.89", Decimal("12345678901234567.89")),
        ("en", str | int, "12e3", "12e3"),
        ("en", str | int, "true", "true"),
        ("en", str | int, "12", 12),
        ("en", str | None, "None", None),
        ("en", WORDS, '--prefix "" shop', ["--prefix", "", "shop"]),
        ("en", WORDS, "O'Brien O'Neil ^\\d+$ “Ann Lee”", ["O'Brien", "O'Neil", r"^\d+$", "Ann Lee"]),
        ("en", WORDS, """--name=' a ' -m"b c" '{"a": 1}' C:\\""", ["--name= a ", "-mb c", '{"a": 1}', "C:\\"]),
    ],
)
def test_the_value_is_the_one_that_was_meant(language, hint, text, value):
    with translation.override(language):
        received = field_for(hint).clean(text)
    assert (received, type(received)) == (value, type(value))


@pytest.mark.parametrize(
    ("language", "hint", "text", "message"),
    [
        ("de", Decimal, "1.234", "1234 oder 1,234"),
        ("en", Decimal, "9,90", 'such as "9.90"'),
        ("en", list[Decimal], "9,90, 12,50", "“9,90” is unclear"),
        ("en", list[int], "1,000, 2,500", "semicolon"),
        ("en", list[int], "101 102", "semicolon"),
        ("en", list[int | None], "1,000, None", "semicolon"),
        ("de", list, "1,5", "Semikolon"),
        ("de", list[int], "1.234,5", "Semikolon"),
        ("de", list[float], "1,5,2", "Semikolon"),
        ("de", float | str, "1.234", "1234 oder 1.2340"),
        ("en", list, "(1, 2)", "JSON"),
        ("en", list[timedelta], "1 hour, 30 minutes", "single quotes"),
        ("en", int, "101\xa0102", "Expected"),
        ("en", float, "101\t102", "Expected"),
        ("en", list[timedelta], "1 day, 2:00:00", "single quotes"),
        ("en", list[str], '"Doe, Ann', "single quotes"),
        ("en", list[str], "Doe, Ann\r\nRoe, Bob", "only commas"),
        ("en", list[str], "ann@example.org; bob@example.org", "only commas"),
        ("en", list[Decimal], "[12345678901234567.89]", "rounded"),
        ("en", dict, '{"a": 1, "a": 2}', "each key only once"),
        ("en", Any, "12e3", 'Write "12e3" or 12e+3'),
        ("en", timedelta, "1:30", "Write 1:30:00 or 0:01:30"),
        ("es", Decimal, "1.234", "1,234"),
        ("en", list[timedelta], "1,5h, 2h", "semicolon"),
        ("en", timedelta, "1,500s", "Write 1500s or 1.5000s"),
        ("en", datetime, "2030-01-31 08:30+05.30", "Expected"),
        ("en", WORDS, "--set=name='Ann Lee'", "single quotes"),
        ("en", timedelta, "3 60", "Expected"),
        ("en", timedelta, "1M", "Expected"),
        ("de", Any, "1.000", "1000 oder"),
        ("de", Any, "1,5", '"1,5" oder 1.5'),
        ("en", list[Decimal], "1,500.50,2,500.75", "semicolon"),
        ("en", list[int], "900,1,500", "semicolon"),
        ("en", int, "101 102", "Expected"),
        ("en", time, "09:00-17:00", "Write 09:00 or 09:00:00-17:00"),
        ("en", datetime, "2030-01-31 09:00-11:00", "is unclear"),
        ("en", time, "24:00", "Expected"),
        ("de", int, "1,000", '"1,000"'),
        ("en", time, "08:30.5", "Expected"),
        ("en", datetime, "2026-12-31 08.30", "Expected"),
        ("en", datetime, "2026-12-31 08-10", "Expected"),
        ("en", datetime, "2026-12-31+02:00", "Expected"),
        ("en", date, "01/02/2030", "2030-01-02 or 2030-02-01"),
        ("en", list[datetime], "2027-10-31 02:30", "The clocks change"),
        ("en", list[Parcel], str(KEY), "There is no parcel"),
        ("en", Visit, f'{{"at": "2030-01-31", "parcel": "{KEY}"}}', "There is no parcel"),
        ("en", WORDS, "Ann\\ Lee", "single quotes"),
        ("en", WORDS, 'a"b c"', "single quotes"),
    ],
)
def test_text_without_one_clear_meaning_is_refused(db, language, hint, text, message):
    with translation.override(language), pytest.raises(ValidationError) as caught:
        field_for(hint).clean(text)
    assert message in caught.value.messages[0]


def test_editing_a_list_of_naive_times_leaves_them_naive():
    stored = StoredArgument(["2030-01-31T08:00:00"], ["list", "datetime"], False, ["2030-01-31T08:00:00"])
    assert field_for(list[datetime], stored).clean("2030-01-31 09:00") == [datetime(2030, 1, 31, 9)]


@pytest.mark.parametrize("end", ["\n", "\r\n"])
def test_an_edited_text_keeps_its_kind_of_line_break(end):
    assert field_for(str, StoredArgument(f"a{end}b", None, False, f"a{end}b")).clean("x\r\nb") == f"x{end}b"


TRICKY = [
    "",
    "None",
    '"None"',
    "null",
    "True",
    "1.234",
    "1,234",
    "12e3",
    "007",
    '""',
    "a, b",
    "[",
    "\\",
    "\xad",
    "\n",
    " ",
]
TEXTS = st.lists(st.sampled_from(TRICKY) | st.characters(codec="utf-8", exclude_characters="\0\r"), max_size=3).map(
    "".join
)
MOMENTS = st.datetimes(datetime(1980, 1, 1), datetime(2100, 1, 1), timezones=st.just(UTC))
VALUES = {
    str: TEXTS,
    int: st.integers(),
    float: st.floats(allow_nan=False, allow_infinity=False) | st.just(1.234),
    Decimal: st.decimals(-1000, 1000, places=3) | st.decimals(allow_nan=False, allow_infinity=False),
    UUID: st.uuids(),
    date: st.dates(),
    time: st.times(),
    datetime: MOMENTS,
    timedelta: st.timedeltas(),
}
LANGUAGES = st.sampled_from(["en", "de", "fr"])


@pytest.mark.parametrize("cls", sorted(inputs.TEXT_CLASSES, key=str))
@given(data=st.data(), language=LANGUAGES)
def test_the_text_of_a_field_can_be_typed_back(cls, data, language):
    value = data.draw(VALUES[cls])
    cases = {cls: value, cls | None: value, cls | bool: value, list[cls]: [value] * 2, dict[str, cls]: {"a": value}}
    cases[Any] = to_plain(value)
    with translation.override(language):
        for hint, whole in cases.items():
            field, plain = field_for(hint), to_plain(whole)
            assert field.clean(field.input.to_text(plain)) == whole
            assert whole == "" or field.clean(field.input.describe(whole)) == whole
            assert type(plain) not in (list, dict) or "…" in shorten(plain) or field.clean(shorten(plain)) == whole


@given(
    MOMENTS | st.sampled_from([datetime(2027, 10, 31, hour, 30, tzinfo=UTC) for hour in (0, 1)]),
    st.sampled_from(["UTC", "Europe/Berlin", "America/Sao_Paulo", "Asia/Kathmandu"]),
)
def test_a_time_on_a_page_can_be_typed_back(moment, zone):
    with timezone.override(zone):
        text = exact_time(moment)
        assert field_for(datetime).clean(text) == parse_moment(text, moment) == moment.replace(microsecond=0)


@given(st.integers(0, 10**8) | st.floats(0.001, 0.999), LANGUAGES)
def test_a_duration_or_a_count_on_a_page_can_be_typed_back(number, language):
    with translation.override(language):
        text = humanize.format_duration(number)
        assert humanize.format_duration(field_for(timedelta).clean(text).total_seconds()) == text
        assert humanize.format_duration(parse_duration_seconds(text)) == text
        assert field_for(int).clean(humanize.format_number(int(number))) == int(number)


def found(text):
    parsed = search.parse(text)
    assert search.parse(str(parsed)) == parsed
    return {str(task.id) for task in Task.objects.filter(conditions(parsed, "default", MORNING))}


@pytest.mark.django_db
@settings(max_examples=150)
@given(st.one_of(st.none(), st.booleans(), st.just("long " * 20), *VALUES.values()))
def test_an_argument_in_the_list_can_be_searched_for(value):
    Task.objects.all().delete()
    task, others = untyped.enqueue(note=value), {untyped.enqueue().id, untyped.enqueue(note="another").id}
    [call] = load_calls("default", [task.id]).values()
    assert (found(call.arguments_text), found(f"-{call.arguments_text}")) == ({task.id}, others)


def test_a_search_accepts_other_spellings(db):
    task = untyped.enqueue(key=KEY, name="Ann Lee", weight=26.0)
    kwargs = {"to": "Ann <Ann@example.org>, bob@example.org"}
    mail = a_task(function="django_dhara.mail.tasks.send_email", queue="mail", payload={"args": [], "kwargs": kwargs})
    for text in "weight=26", str(KEY).upper(), f"payload.key:{KEY.hex}", "name='Ann Lee'", "„Ann Lee“", "»Ann Lee«":
        assert found(text) == {task.id}
    for text in "payload.to:ann@example.org", "bob@example.org", "-queue:“default”", "-queue:« default »":
        assert found(text) == {str(mail.id)}
    assert found("payload.to:nn@example.org") == set()


@pytest.mark.parametrize(
    "text",
    [
        "-queue:“default",
        "-ids=[1, 2]",
        "price=9,90",
        "v!=26",
        "-v==26",
        "v>1",
        "-attempts=3",
        "state !=DEAD",
        "v >-5",
        "v = 1",
        "9 OR 90",
        "ship(order_id=26)",
        "after:2026-12-31T08.30",
        r'"\x00"',
        "after:2027-10-31T02:30",
    ],
)
def test_a_search_that_would_silently_find_the_wrong_tasks_is_refused(text):
    with pytest.raises(search.SearchError):
        search.parse(text)


@pytest.mark.parametrize(("text", "message"), [("2036-12-31 08.30", "must be"), ("01/02/2036", "is unclear")])
def test_the_end_of_a_pause_is_read_in_the_same_way(text, message):
    with pytest.raises(CommandError, match=message):
        call_command("dhara_pause", "default", "--until", text)


@pytest.mark.parametrize("name", ["default reports", "default;reports", '"default"'])
def test_queues_that_are_not_separated_by_commas_are_refused(name):
    from django_dhara.management.worker_plan import select_queues

    options = {"queues": (), "exclude_queues": (name,)}
    with pytest.raises(CommandError, match="Did you mean default"):
        select_queues("default", set(), options)
    assert select_queues("default", {name}, options).exclude == (name,)


@pytest.mark.parametrize(
    "words",
    [
        "dhara_worker --queues",
        "dhara_worker --exclude-queues",
        "dhara_token create a --queues",
        "dhara_token create a --scopes",
    ],
)
def test_a_repeated_flag_says_which_names_it_drops(words, capsys):
    name, *arguments, flag = words.split()
    parser = load_command_class("django_dhara", name).create_parser("manage.py", name)
    options = parser.parse_args([*arguments, flag, "read", flag, "logs"])
    assert getattr(options, flag[2:].replace("-", "_")) == ("logs",)
    assert f"write {flag} read,logs" in capsys.readouterr().err
