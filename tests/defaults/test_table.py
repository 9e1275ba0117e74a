"""The setting `DHARA["DEFAULTS"]`, and the rules that each task keeps."""

import re
from pathlib import Path

import pytest
from django.core.checks import INFO, run_checks
from django.core.exceptions import ImproperlyConfigured
from django_dhara.conf.defaults import APPLY_AT_ONCE, NEW_VALUES, RULES

import django_dhara
from django_dhara import Context, enqueue_many, task
from django_dhara.checks.settings import check_defaults
from django_dhara.conf import OPTIONS, Options, project, read_options
from django_dhara.encoding import stored_options
from django_dhara.models import Task
from django_dhara.testing import run_all

PACKAGE = Path(django_dhara.__file__).parent


@pytest.fixture
def read(settings):
    def read(version, **options):
        settings.DHARA = {"DEFAULTS": version}
        return read_options("default", {name.upper(): value for name, value in options.items()}, {})

    return read


def test_a_project_without_the_setting_has_the_old_defaults(read):
    assert read_options("default", {}, {}) == read("1.0") == Options()
    assert read("1.0").rules == 0


def test_each_option_can_be_adopted_or_declined_by_itself(read):
    for name, new in NEW_VALUES.items():
        old = OPTIONS[name].default
        assert getattr(read("1.2"), name) == new != old
        assert read("1.0", **{name: new}) == Options(**{name: new})
        assert read("1.2", **{name: old}) == Options(**NEW_VALUES | {name: old})


def test_the_defaults_of_1_2_change_only_two_options_and_store_no_new_rule(read):
    assert read("1.2") == read("1.1", throttle_numbered_limits=True, cancel_subtasks=True, test_throttles=True)
    assert read("1.2") != read("1.1")
    assert read("1.2").rules == read("1.1").rules


@pytest.mark.parametrize("spelling", [1.1, " 1.1", "1.1.0"])
def test_other_spellings_of_the_version_work(read, spelling):
    assert read(spelling) == read("1.1")


@pytest.mark.parametrize("version", ["1.3", "latest", True, None, "1.10"])
def test_an_unknown_version_is_refused(read, version):
    with pytest.raises(ImproperlyConfigured, match=re.escape(f"must be '1.2' or '1.1' or '1.0', not {version!r}")):
        read(version)
    assert [problem.option for problem in project.find_problems()] == ["DEFAULTS"]


def test_a_task_keeps_each_rule_unless_the_project_declines_it(read):
    for rule in RULES:
        old, new = OPTIONS[rule].default, NEW_VALUES[rule]
        assert getattr(read("1.1").for_task(read("1.0").rules), rule) == old
        assert getattr(read("1.0").for_task(read("1.1").rules), rule) == new
        assert getattr(read("1.1", **{rule: old}).for_task(read("1.1").rules), rule) == old
        adopted = read("1.0", **{rule: new})
        assert getattr(adopted.for_task(adopted.rules), rule) == new
        assert getattr(adopted.for_task(0), rule) == (new if rule in APPLY_AT_ONCE else old)


def test_the_stored_positions_of_the_rules_do_not_change():
    stored = """backoff_cap_seconds inherit_backoff retry_deadlines start_once stop_last_attempt strict_replays
        strict_transactions declared_cleanup keep_dict_keys cancel_on_return refuse_canceled_keys"""
    assert " ".join(RULES).startswith(" ".join(stored.split()))


def test_runs_read_no_rule_from_their_worker():
    pattern = re.compile(rf"run\.options\.({'|'.join(RULES)})\b")
    assert [path.name for path in PACKAGE.rglob("*.py") if pattern.search(path.read_text())] == []


def test_the_guide_for_upgrades_names_each_option():
    guide = (Path(__file__).parents[2] / "docs/howto/upgrades.md").read_text()
    assert [name for name in NEW_VALUES if f"`{name.upper()}" not in guide] == []


@task(takes_context=True)
def shows_metadata(context: Context):
    return context.metadata


def test_the_rules_are_stored_but_not_shown_as_metadata(db, read):
    rules = read("1.1").rules
    shows_metadata.enqueue()
    enqueue_many([shows_metadata.bind()] * 2)
    shows_metadata.using(metadata={"rules": 1}).enqueue()
    assert {stored_options.rules(row.metadata) for row in Task.objects.all()} == {rules}
    assert [(each.return_value, each.task.metadata) for each in run_all()] == [({}, None)] * 3 + [({"rules": 1},) * 2]


def test_the_deploy_check_says_once_what_is_missing(settings):
    default = settings.TASKS["default"] | {"OPTIONS": {"API_TYPED": False}}
    settings.TASKS = {"default": default, "other": default}
    [message] = [each for each in run_checks(include_deployment_checks=True) if each.id == "dhara.I002"]
    assert (message.level, "tenants" in message.msg, "api" in message.msg.lower()) == (INFO, True, False)
    assert message not in run_checks()
    for version in "1.0", "1.1", "1.2":
        settings.DHARA = {"DEFAULTS": version}
        assert check_defaults() == []
