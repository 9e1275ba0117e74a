"""An unknown key is ignored with a warning, and a misspelled one is an error that fails closed."""

import pytest
from django.core.checks import run_checks
from django.core.exceptions import ImproperlyConfigured

from django_dhara import conf
from django_dhara.access import redaction
from django_dhara.conf import project, shards
from django_dhara.conf.options import OPTION_NAMES
from django_dhara.conf.problems import find_intended

BACKEND = {"BACKEND": "django_dhara.backend.DharaBackend", "QUEUES": []}


def messages():
    return [(each.id, each.msg) for each in run_checks() if str(each.id).startswith(("dhara.E", "dhara.W"))]


def misspellings(name):
    """One for each kind of edit, and some with two edits."""
    swapped = name[1] + name[0] + name[2:]
    return name.lower(), name[:-1], name + "Q", "Q" + name[1:], swapped, name[1:-1], f"Q{name}Q", swapped + "Q"


def test_every_misspelled_option_is_an_error():
    for key in (key for name in OPTION_NAMES for key in misspellings(name)):
        with pytest.raises(ImproperlyConfigured, match=f"'{key}'. is not an option"):
            conf.read_options("default", {key: 1}, {})


def test_every_misspelled_setting_fails_closed(settings):
    for key in (key for name in project.SETTING_NAMES for key in misspellings(name)):
        settings.DHARA = {key: "shop.privacy.redact"}
        assert (project.is_admin_function("shop.ship"), redaction.is_redacting()) == (False, True), key


def test_every_setting_of_the_project_is_refused_as_an_option():
    for name in project.SETTING_NAMES:
        with pytest.raises(ImproperlyConfigured, match=name):
            conf.read_options("default", {name: "shop.privacy.redact"}, {})


@pytest.mark.parametrize(("key", "intended"), [("REDACTED", "REDACT"), ("REDACTION", ""), ("RED", ""), ("", "")])
def test_three_edits_are_too_many(key, intended):
    assert find_intended(key, project.SETTING_NAMES) == intended


@pytest.mark.parametrize("key", ["SOMETHING_ELSE", 1])
def test_an_unknown_key_is_ignored_with_a_warning(settings, key):
    settings.DHARA = {key: True}
    settings.TASKS = {"default": BACKEND | {"OPTIONS": {key: True, "CONCURRENCY": 3}}}
    assert sorted(messages()) == [
        ("dhara.W031", f"DHARA[{key!r}] is not a setting of django_dhara, and is ignored."),
        ("dhara.W031", f"TASKS['default']['OPTIONS'][{key!r}] is not an option of django_dhara, and is ignored."),
    ]
    assert conf.read_options("default", settings.TASKS["default"]["OPTIONS"], {}) == conf.Options(concurrency=3)
    assert project.read() == project.ProjectSettings()
    assert (project.is_admin_function("shop.ship"), redaction.is_redacting()) == (True, False)


@pytest.mark.parametrize(("key", "meant"), [("TIMEOUT", "'TIMEOUT_SECONDS'"), ("QUEUES", "TASKS['default']['QUEUES']")])
def test_the_warning_suggests_what_was_meant(settings, key, meant):
    settings.TASKS = {"default": BACKEND | {"OPTIONS": {key: 1}}}
    assert [each.hint for each in run_checks() if each.id == "dhara.W031"] == [f"Remove it, unless you meant {meant}."]


@pytest.mark.parametrize(("key", "id_"), [("SOMETHING_ELSE", "W031"), ("ROUTR", "E023"), ("CONCURRENCY", "E023")])
def test_a_sharded_backend_follows_the_same_rule(settings, key, id_):
    sharded = {"BACKEND": "django_dhara.shards.ShardedBackend", "OPTIONS": {"SHARDS": ["default"], key: ""}}
    settings.TASKS = {"default": BACKEND, "sharded": sharded}
    assert [found for found, _ in messages()] == [f"dhara.{id_}"]
    assert ("sharded" in shards.sharded_backends()) == (id_ == "W031")
