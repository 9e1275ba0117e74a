"""The checks of what surrounds the settings: the environment, the installed drivers and the database's schemas."""

import linecache
import re
import sys
from datetime import timedelta
from types import SimpleNamespace

import django
import pytest
from django.core.checks import run_checks
from django.core.management import get_commands, load_command_class
from django.db import connection
from django.urls import include, path

from django_dhara import conf, task
from django_dhara.compat import NEWEST_TESTED_DJANGO
from django_dhara.conf import project
from django_dhara.testing import InlineBackend

urlpatterns = [path("dhara/", include("django_dhara.probes"))]


def messages(id_, **options):
    return [message for message in run_checks(**options) if message.id == id_]


def hints_for(variable, value="1"):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(variable, value)
        return [message.hint for message in messages("dhara.W003", tags=["celery"])]


@pytest.mark.parametrize("variable", project.VARIABLES)
def test_the_variable_of_a_setting_is_known(variable):
    assert (hints_for(variable), hints_for(variable[:-1])) == ([], [f"Did you mean {variable}?"])


def test_a_variable_that_the_settings_have_not_read_is_reported(settings):
    assert hints_for("DHARA_ENV") == ["Did you mean DHARA_ENVIRONMENT?"]
    settings.DHARA = {"ENVIRONMENT": "1", "ALERT_EMAILS": ["ops@example.com", "dev@example.com"]}
    assert hints_for("DHARA_ENV", "staging") == ["Did you mean DHARA_ENVIRONMENT?"]
    assert hints_for("DHARA_ENV") == hints_for("DHARA_ALERT_EMAILS", "dev@example.com,ops@example.com") == []
    assert hints_for("DHARA_ALERT_EMAILS", "qa@example.com") == ["Set DHARA['ALERT_EMAILS'] in your settings."]


def ignored():
    return [(each.id, each.hint) for each in run_checks(tags=["celery"]) if each.id in ("dhara.W003", "dhara.I005")]


@pytest.fixture
def write_settings(tmp_path, monkeypatch):
    """Pretend that a part of the project's settings has this source."""
    file = tmp_path / "local_settings.py"
    monkeypatch.setitem(sys.modules, "shop.local_settings", SimpleNamespace(__file__=str(file)))

    def write(source):
        file.write_text(source)
        linecache.updatecache(str(file))

    return write


@pytest.mark.parametrize("key", [key.upper() for key in project.KEYS])
def test_a_key_of_dhara_is_reported_as_a_setting_or_a_variable(key, settings):
    settings.DHARA, hint = {key: "other"}, f"Set DHARA[{key!r}] in your settings."
    if f"DHARA_{key}" not in project.VARIABLES:
        assert hints_for(f"DHARA_{key}") == hints_for(f"DHARA_{key}"[:-1]) == [hint]
    setattr(settings, f"DHARA_{key}", "1")
    assert ignored() == [("dhara.W003", hint)]


@pytest.mark.parametrize(
    ("name", "id_", "hint"),
    [
        ("DHARA_CONCURRENCY", "dhara.W003", "Set TASKS['default']['OPTIONS']['CONCURRENCY'] in your settings."),
        ("DHARA_QUEUES", "dhara.W003", "Did you mean the environment variable DHARA_QUEUES?"),
        ("DHARA_CONFIG", "dhara.I005", "Unless your project reads it, remove it or correct its name."),
    ],
)
def test_a_setting_is_reported_unless_the_settings_use_it(name, id_, hint, settings, write_settings):
    setattr(settings, name, 4)
    write_settings(f"{name} = int(os.environ['{name}'])  # see: {name}")
    assert ignored() == [(id_, hint)]
    write_settings(f"{name} = 4\nOPTIONS = {{'CONCURRENCY': {name}}}")
    assert ignored() == []


def test_a_setting_is_reported_if_it_has_changed_since_dhara_was_built_from_it(settings, write_settings, monkeypatch):
    write_settings("DHARA = {'ENVIRONMENT': DHARA_ENVIRONMENT}")
    settings.DHARA, settings.DHARA_ENVIRONMENT, settings.DHARA_EMAIL = {"ENVIRONMENT": "production"}, "production", {}
    assert ignored() == []
    settings.DHARA_ENVIRONMENT = "staging"
    assert ignored() == [("dhara.W003", "Set DHARA['ENVIRONMENT'] in your settings.")]
    monkeypatch.setenv("DHARA_ENVIRONMENT", "staging")
    assert ignored() == []


@pytest.mark.parametrize(("name", "id_"), [("DHARA_ALERT_EMAIL", "dhara.W003"), ("DHARA_STAGE", "dhara.I005")])
def test_a_variable_is_reported_unless_the_settings_read_it(name, id_, monkeypatch, write_settings):
    monkeypatch.setenv(name, "secret")
    [message] = messages(id_, tags=["celery"])
    assert message.msg == f"Dhara does not read the environment variable {name}."
    write_settings(f"# VALUE = env('{name}')")
    assert len(ignored()) == 1
    write_settings(f"VALUE = env('{name}')")
    assert ignored() == []


def test_the_modules_beside_the_settings_may_read_a_variable(monkeypatch, write_settings):
    monkeypatch.setenv("DHARA_STAGE", "test")
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "conf.prod")
    monkeypatch.setitem(sys.modules, "conf.base", sys.modules["shop.local_settings"])
    monkeypatch.delitem(sys.modules, "shop.local_settings")
    write_settings("STAGE = env('DHARA_STAGE')")
    assert ignored() == []


@pytest.mark.parametrize("service", ["DHARA", "DHARA_WORKER_METRICS"])
def test_the_variables_of_a_kubernetes_service_are_not_reported(service, monkeypatch):
    monkeypatch.setenv(f"{service}_PORT", "tcp://192.0.2.1:80")
    for suffix in "SERVICE_HOST", "SERVICE_PORT", "SERVICE_PORT_HTTP", "PORT_80_TCP", "PORT_80_TCP_ADDR":
        monkeypatch.setenv(f"{service}_{suffix}", "80")
    assert ignored() == []


def flags_and_variables():
    for name in (name for name, app in get_commands().items() if app == "django_dhara"):
        for action in load_command_class("django_dhara", name).create_parser("", name)._actions:
            for variable in re.findall(r"Environment: (\w+)", action.help or ""):
                yield from ((flag, variable) for flag in action.option_strings)


def test_a_variable_that_is_named_after_a_flag_or_lacks_a_letter_is_reported():
    pairs = set(flags_and_variables())
    known = {variable for _, variable in pairs} | {f"DHARA_{name.upper()}" for name in conf.OPTIONS}
    assert ("--drain-timeout", "DHARA_DRAIN_SECONDS") in pairs
    for flag, variable in pairs:
        assert hints_for(variable) == []
        for wrong in {"DHARA" + flag[1:].replace("-", "_").upper(), variable[:-1]} - known:
            assert hints_for(wrong) == [f"Did you mean {variable}?"], f"{wrong}: see FLAG_VARIABLES"


@pytest.mark.parametrize("name", ["DHARA_LEASE", "DHARA_LEASE_TIMEOUT", "dhara_lease_seconds"])
def test_a_variable_with_another_unit_or_case_is_reported(name):
    assert hints_for(name) == ["Did you mean DHARA_LEASE_SECONDS?"]


@pytest.mark.parametrize("name", ["DHARA_PORT", "DHARA_SERVICE_HOST", "DHARA_DATABASE_URL", "DHARA_VERSION"])
def test_a_variable_of_the_project_or_its_host_causes_no_warning(name):
    assert hints_for(name) == []


@pytest.mark.parametrize(
    "given",
    [
        [["a@x.org", "b@x.org"]],
        ["a@x.org", ["b@x.org"]],
        [[("Ann", "a@x.org"), ("Bo @ home", "b@x.org")]],
        [("a@x.org", "a@x.org"), ("Bo", "b@x.org")],
    ],
)
def test_nested_alert_addresses_are_all_kept(given, settings):
    settings.DHARA = {"ALERT_EMAILS": given}
    assert project.read().alert_emails == ("a@x.org", "b@x.org")


class OwnBackend(InlineBackend):
    pass


@pytest.mark.parametrize(
    "path", ["django_dhara.testing.InlineBackend", "django_dhara.testing.ManualBackend", f"{__name__}.OwnBackend"]
)
def test_a_backend_for_tests_is_reported_before_a_deploy(path, settings):
    settings.TASKS = {**settings.TASKS, "mail": {"BACKEND": path}}
    assert messages("dhara.E036") == []
    [message] = messages("dhara.E036", include_deployment_checks=True)
    assert "TASKS['mail']" in message.msg


@task
def repeat(times):
    if times:
        repeat.using(run_after=timedelta(hours=1)).enqueue(times - 1)


def test_the_inline_backend_warns_if_a_task_enqueues_itself_for_later(settings, caplog):
    settings.TASKS = {"default": {"BACKEND": "django_dhara.testing.InlineBackend"}}
    for _ in range(2):
        repeat.using(run_after=timedelta(hours=1)).enqueue(0)
    assert "enqueues itself" not in caplog.text
    repeat.enqueue(1)
    assert "repeat enqueues itself for later" in caplog.text


@task
def multiply(copies):
    for _ in range(copies):
        multiply.using(run_after=timedelta(hours=1)).enqueue(copies)


@task
async def arepeat(times):
    await arepeat.using(run_after=timedelta(hours=1)).aenqueue(times)


@pytest.mark.parametrize(("function", "argument"), [(repeat, 10**6), (multiply, 2), (arepeat, 1)])
def test_the_inline_backend_refuses_tasks_that_enqueue_each_other_without_an_end(settings, function, argument):
    settings.TASKS = {"default": {"BACKEND": "django_dhara.testing.InlineBackend"}}
    with pytest.raises(RuntimeError, match=f"InlineBackend cannot run {function.module_path}.*Use ManualBackend"):
        function.enqueue(argument)
    assert not any(result.errors for result in function.get_backend().calls)
    function.get_backend().clear()
    repeat.enqueue(10)
    assert [result.status for result in function.get_backend().calls] == ["SUCCESSFUL"] * 11


def test_an_installed_psycopg2_is_reported(tmp_path, monkeypatch):
    (tmp_path / "psycopg2.py").touch()
    monkeypatch.syspath_prepend(tmp_path)
    [message] = messages("dhara.I003")
    assert "IN %s" in message.hint


@pytest.mark.parametrize(("path", "count"), [("app", 1), ("app, public", 0)])
def test_a_search_path_that_hides_the_tables_is_reported(db, path, count):
    with connection.cursor() as cursor:
        cursor.execute(f"CREATE SCHEMA app; SET LOCAL search_path = {path}")
    assert len(messages("dhara.W028", databases=["default"], tags=["database"])) == count
    assert ("auth_user" in connection.introspection.table_names()) == (not count)


def test_a_probe_that_is_redirected_to_https_is_reported_until_the_hint_is_followed(settings, client):
    settings.ROOT_URLCONF, settings.SECURE_SSL_REDIRECT = __name__, True
    [message] = messages("dhara.I004", include_deployment_checks=True)
    settings.SECURE_REDIRECT_EXEMPT = [message.hint.split("'")[1]]
    assert messages("dhara.I004", include_deployment_checks=True) == []
    assert client.get("/dhara/livez").status_code == 200


@pytest.mark.parametrize(
    ("ahead", "release", "count"),
    [((0, 0), (9, "final", 0), 0), ((0, 1), (0, "alpha", 1), 1), ((1, -1), (0, "final", 0), 1)],
)
def test_a_feature_release_of_django_that_was_not_tested_is_reported(ahead, release, count, monkeypatch):
    major, minor = NEWEST_TESTED_DJANGO
    monkeypatch.setattr(django, "VERSION", (major + ahead[0], minor + ahead[1], *release))
    found = messages("dhara.W029", tags=["celery"])
    assert [message.msg.startswith(f"Django {django.get_version()} is newer") for message in found] == [True] * count
