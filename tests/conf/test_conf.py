"""The options of a backend: which values are accepted, which are refused, and which source takes precedence."""

import math
import re

import pytest
from django.core.exceptions import ImproperlyConfigured
from django.core.management import get_commands, load_command_class

from django_dhara import conf

pytestmark = pytest.mark.oldest

NUMBERS = [name for name, option in conf.OPTIONS.items() if "at_least" in option.metadata]
WHOLE = [name for name in NUMBERS if not isinstance(conf.OPTIONS[name].default, float)]
REAL = [name for name in NUMBERS if isinstance(conf.OPTIONS[name].default, float)]
BOOLEAN = [name for name, option in conf.OPTIONS.items() if isinstance(option.default, bool)]
TEXT = [name for name, option in conf.OPTIONS.items() if isinstance(option.default, str) and not option.metadata]
CHOICES = [name for name, option in conf.OPTIONS.items() if "choices" in option.metadata]

NO_NUMBERS = [True, False, None, "", "ten", "0x10", "1 2", "nan", math.nan, math.inf, -math.inf, [], {}, b"10", 1j]
OUT_OF_BOUNDS = [-1, 10**12, 10**400, 10**5000, "-1", "1" * 5000]


def problems(**given):
    return list(conf.find_problems("default", {name.upper(): value for name, value in given.items()}, {}))


@pytest.mark.thorough
@pytest.mark.parametrize("name", NUMBERS)
@pytest.mark.parametrize("value", NO_NUMBERS + OUT_OF_BOUNDS, ids=lambda value: type(value).__name__)
def test_numeric_options_refuse_non_numbers_and_out_of_range_values(name, value):
    [problem] = problems(**{name: value})
    assert problem[:3] == ("value", name, f"TASKS['default']['OPTIONS']['{name.upper()}']")
    assert problem.message.startswith("must be ")
    assert len(problem.message) < 200


@pytest.mark.parametrize("name", WHOLE)
@pytest.mark.parametrize("value", [10.0, 10.5, "10.5", "1e3"])
def test_a_whole_number_is_not_rounded(name, value):
    [problem] = problems(**{name: value})
    assert problem.message.startswith(("must be a whole number, not ", 'must be a whole number or "auto", not '))


@pytest.mark.parametrize("name", NUMBERS)
def test_option_bounds_are_inclusive(name):
    low, high = conf.OPTIONS[name].metadata["at_least"], conf.OPTIONS[name].metadata["at_most"]
    to_type, default = (int if name in WHOLE else float), conf.OPTIONS[name].default
    for value in (low, high, low if default == "auto" else default):
        assert conf.parse(name, to_type(value)) == value
        assert conf.parse(name, str(to_type(value))) == value
    with pytest.raises(ValueError, match="must be between"):
        conf.parse(name, high + 1)


@pytest.mark.parametrize("name", REAL)
def test_a_real_number_may_be_given_as_an_int(name):
    assert conf.parse(name, 60) == 60.0
    assert isinstance(conf.parse(name, 60), float)


@pytest.mark.parametrize("name", BOOLEAN)
def test_boolean_options_accept_bools_and_words(name):
    assert [conf.parse(name, word) for word in (True, "true", "YES", "on", "1")] == [True] * 5
    assert [conf.parse(name, word) for word in (False, "false", "No", "off", "0")] == [False] * 5
    for value in (1, 0, 2, None, "", "maybe", math.nan, []):
        [problem] = problems(**{name: value})
        assert problem.message == f"must be true or false, not {value!r}."


@pytest.mark.parametrize("name", TEXT)
def test_text_options_accept_only_strings(name):
    for value in (1, None, True, b"default", math.nan, ["default"]):
        [problem] = problems(**{name: value})
        assert problem.message == f"must be a string, not {value!r}."


def test_each_kind_of_option_is_in_the_tables_above():
    others = ("hooks", "routes", "unchecked_functions", "listen_dsn", "heartbeat_url")  # these have own tests
    assert sorted([*WHOLE, *REAL, *BOOLEAN, *TEXT, *CHOICES, *others]) == sorted(conf.OPTIONS)


def test_the_environment_wins_over_options_over_defaults():
    given = {"CONCURRENCY": 2, "MAX_LOST": 2, "MAX_ATTEMPTS": 2}
    environ = {"DHARA_MAX_LOST": "3", "DHARA_MAX_ATTEMPTS": "3", "DHARA_NOTIFY": "off"}
    options = conf.read_options("default", given, environ)
    assert (options.concurrency, options.max_lost, options.max_attempts) == (2, 3, 3)
    assert (options.notify, options.max_prefetch) == (False, conf.Options().max_prefetch)


@pytest.mark.parametrize("blank", ["", " \t\n"])
def test_an_empty_variable_counts_as_unset(blank):
    given = {"CONCURRENCY": 2, "DATABASE": "queue", "HOOKS": ["a.B"], "LISTEN_DSN": "host=db"}
    environ = {f"DHARA_{name.upper()}": blank for name in conf.OPTIONS}
    assert conf.read_options("default", given, environ) == conf.read_options("default", given, {})


@pytest.mark.parametrize("blank", ["", " \t\n"])
def test_an_empty_variable_leaves_the_default_of_every_flag(blank, monkeypatch):
    def flags():
        names = [name for name, app in get_commands().items() if app == "django_dhara"]
        parsers = [load_command_class("django_dhara", name).create_parser("manage.py", name) for name in names]
        return [(action.dest, action.default, action.help) for parser in parsers for action in parser._actions]

    unset = flags()
    variables = set(re.findall(r"DHARA_\w+", str(unset)))
    assert {"DHARA_QUEUES", "DHARA_CONCURRENCY", "DHARA_BACKEND", "DHARA_MIGRATE_WAIT"} < variables
    for variable in variables:
        monkeypatch.setenv(variable, blank)
    assert flags() == unset


def test_whitespace_around_a_variable_is_ignored():
    options = conf.read_options("default", {}, {"DHARA_NOTIFY": "off\r", "DHARA_DATABASE": " queue\n"})
    assert (options.notify, options.database) == (False, "queue")


def test_the_source_that_wins_is_the_one_that_is_named():
    assert next(conf.find_problems("q", {"MAX_LOST": 1}, {"DHARA_MAX_LOST": "x"})).where == (
        "environment variable DHARA_MAX_LOST"
    )


def test_reading_raises_with_the_path_of_the_first_mistake():
    with pytest.raises(ImproperlyConfigured) as caught:
        conf.read_options("mail", {"CONCURRENCY": 0}, {})
    assert str(caught.value) == "TASKS['mail']['OPTIONS']['CONCURRENCY'] must be between 1 and 1000, not 0."


@pytest.mark.parametrize("given", [None, [], "CONCURRENCY", 5, [("CONCURRENCY", 1)]])
def test_options_that_are_no_dict_are_one_mistake(given):
    [problem] = conf.find_problems("default", given, {})
    assert problem.kind == "shape"
    assert problem.message == f"must be a dict, not {type(given).__name__}."


@pytest.mark.parametrize("key", ["concurrency", "Concurrency", "CONCURENCY", "", 5, None, ("CONCURRENCY",)])
def test_a_key_that_is_no_option_is_reported(key):
    [problem] = conf.find_problems("default", {key: 5}, {})
    assert problem.kind == ("misspelled" if key and isinstance(key, str) else "unknown")
    assert problem.where == f"TASKS['default']['OPTIONS'][{key!r}]"


def test_the_first_delay_is_not_longer_than_the_longest():
    [problem] = problems(backoff_base_seconds=10, backoff_cap_seconds=5)
    assert problem.kind == "conflict"
    [problem] = problems(backoff_base_seconds=3601)
    assert problem.message == "is 3601, but must not be larger than BACKOFF_CAP_SECONDS, which is 3600."


def test_all_errors_are_reported_at_once():
    given = {"CONCURRENCY": 0, "LEASE_SECONDS": "soon", "LEASES": 1}
    assert len(list(conf.find_problems("default", given, {"DHARA_NOTIFY": "perhaps"}))) == 4


def test_valid_options_stay_usable_next_to_an_invalid_one():
    options = conf.read_with_fallbacks("default", {"DATABASE": "queue", "CONCURRENCY": 0}, {})
    assert (options.database, options.concurrency) == ("queue", conf.Options().concurrency)
    assert conf.read_with_fallbacks("default", None, {}) == conf.Options()


def test_a_default_obeys_its_own_limits():
    assert conf.read_options(
        "default", {name.upper(): option.default for name, option in conf.OPTIONS.items()}, {}
    ) == (conf.Options())
