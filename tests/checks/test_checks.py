"""System checks: each error has an id, the path of the setting and a remedy, and is reported once."""

import os
import re
import subprocess
import sys
from pathlib import Path
from textwrap import dedent

import django
import pytest
from django.core.checks import Error, Warning, run_checks
from django.core.exceptions import ImproperlyConfigured
from django.db import connections

from django_dhara import checks
from django_dhara.checks import server as server_checks
from django_dhara.compat import task_backends
from django_dhara.conf import project
from django_dhara.tasks import registry, task
from tests.app.tasks import acount, count
from tests.support.polling import TIMEOUT

pytestmark = [pytest.mark.thorough, pytest.mark.versions]

ROOT = Path(__file__).resolve().parents[2]
BACKEND = "django_dhara.backend.DharaBackend"


@pytest.fixture
def tasks(settings):
    """Set TASKS to one alias with these entries."""

    def set_tasks(alias="default", **entries):
        settings.TASKS = {alias: {"BACKEND": BACKEND, "QUEUES": [], **entries}}

    set_tasks()
    return set_tasks


@pytest.fixture(autouse=True)
def connections_stay_open(monkeypatch):
    """Silence the warning that tests.settings brings about."""
    monkeypatch.setitem(connections["default"].settings_dict, "CONN_MAX_AGE", 60)


@pytest.fixture
def add_database(monkeypatch):
    """Add an alias to DATABASES."""
    added = []

    def add(alias, **entries):
        monkeypatch.setitem(connections.settings, alias, {**connections.settings["default"], **entries})
        added.append(alias)

    yield add
    for alias in added:
        if hasattr(connections._connections, alias):
            del connections[alias]


def messages():
    return [message for message in run_checks() if str(message.id).startswith("dhara.")]


def only_message():
    [message] = messages()
    assert message.hint
    return message


def test_valid_settings_pass_the_checks(tasks):
    assert messages() == []


def test_an_unknown_option_is_refused_with_a_suggestion(tasks):
    tasks(OPTIONS={"CONCURENCY": 5})
    message = only_message()
    assert (message.id, message.hint) == ("dhara.E003", "Did you mean 'CONCURRENCY'?")
    assert message.msg == "TASKS['default']['OPTIONS']['CONCURENCY'] is not an option of django_dhara."


def test_a_lowercase_option_gets_a_hint_with_the_right_spelling(tasks):
    tasks(OPTIONS={"lease_seconds": 5})
    assert only_message().hint == "Did you mean 'LEASE_SECONDS'?"


def test_an_option_without_a_close_match_points_to_the_documentation(tasks):
    tasks(OPTIONS={"BROKER": "redis"})
    assert "docs/reference/settings.md" in only_message().hint


@pytest.mark.parametrize(
    "value", [0, "ten", None, True, float("nan"), 10**5000], ids=lambda value: type(value).__name__
)
def test_a_value_that_cannot_work_is_an_error(tasks, value):
    tasks("mail", OPTIONS={"LEASE_SECONDS": value})
    message = only_message()
    assert (message.id, message.level) == ("dhara.E004", Error("").level)
    assert message.msg.startswith("TASKS['mail']['OPTIONS']['LEASE_SECONDS'] must be ")
    assert message.hint.startswith("The value is a number of seconds.")


def test_a_value_from_the_environment_is_checked_too(tasks, monkeypatch):
    monkeypatch.setenv("DHARA_CONCURRENCY", "many")
    message = only_message()
    assert message.id == "dhara.E004"
    assert message.msg == "environment variable DHARA_CONCURRENCY must be a whole number, not 'many'."


@pytest.mark.parametrize("options", [None, [], "x"])
def test_options_that_are_no_dict_are_an_error(tasks, options):
    tasks(OPTIONS=options)
    assert only_message().id == "dhara.E004"


def test_options_that_contradict_each_other_are_an_error(tasks):
    tasks(OPTIONS={"BACKOFF_BASE_SECONDS": 60, "BACKOFF_CAP_SECONDS": 10})
    assert only_message().id == "dhara.E005"


@pytest.mark.parametrize(
    ("queues", "reason"),
    [
        ("email", "must be a list of strings, not str."),
        (None, "must be a list of strings, not NoneType."),
        ({"email": 1}, "must be a list of strings, not dict."),
        ([5], "a queue name must be a str, not int"),
        ([["email"]], "a queue name must be a str, not list"),
        ([""], "must be 1 to 255 characters long"),
        (["e" * 256], "must be 1 to 255 characters long"),
        (["e\0mail"], "control character"),
        (["email,sms"], "must not contain a comma, or start or end with a space"),
        (["email "], "must not contain a comma, or start or end with a space"),
    ],
)
def test_queues_are_a_list_of_names(tasks, queues, reason):
    tasks(QUEUES=queues)
    message = only_message()
    assert message.id == "dhara.E006"
    assert message.msg.startswith("TASKS['default']['QUEUES']")
    assert reason in message.msg


def test_functions_can_be_decorated_while_queues_are_wrong(tasks):
    tasks(QUEUES="email")
    task(test_valid_settings_pass_the_checks)


@pytest.mark.parametrize("queues", [[], ["default", "email"], ("default",), {"default"}])
def test_queues_may_be_any_collection_of_names(tasks, queues):
    tasks(QUEUES=queues)
    assert messages() == []


def test_the_database_is_one_of_databases(tasks):
    tasks(OPTIONS={"DATABASE": "defualt"})
    message = only_message()
    assert (message.id, message.hint) == ("dhara.E007", "Did you mean 'default'?")
    tasks(OPTIONS={"DATABASE": "zebra"})
    assert only_message().hint == "Available aliases: 'default'."


def test_the_database_is_checked_beside_another_mistake(tasks):
    tasks(OPTIONS={"DATABASE": "zebra", "CONCURRENCY": 0})
    assert sorted(message.id for message in messages()) == ["dhara.E004", "dhara.E007"]


def test_the_database_is_postgresql(tasks, add_database):
    add_database("lite", ENGINE="django.db.backends.sqlite3", NAME=":memory:")
    tasks(OPTIONS={"DATABASE": "lite"})
    [message] = checks.check_backends()
    assert message.id == "dhara.E008"
    assert "'django.db.backends.sqlite3'" in message.msg
    assert message.hint.startswith("Set DATABASES['lite']['ENGINE'] to 'django.db.backends.postgresql'")


@pytest.fixture
def atomic_function(monkeypatch):
    """A registered function with atomic=True."""
    monkeypatch.setattr(registry, "_tasks", {})
    return task(atomic=True)(test_the_database_is_postgresql)


def test_atomic_functions_need_read_committed(tasks, atomic_function, monkeypatch):
    from psycopg import IsolationLevel

    options = connections["default"].settings_dict["OPTIONS"]
    monkeypatch.setitem(options, "isolation_level", IsolationLevel.SERIALIZABLE)
    message = only_message()
    assert message.id == "dhara.E009"
    assert "DATABASES['default']['OPTIONS']['isolation_level']" in message.msg
    assert atomic_function.module_path in message.msg
    monkeypatch.setitem(options, "isolation_level", IsolationLevel.READ_COMMITTED)
    assert messages() == []


def test_other_functions_run_at_any_isolation_level(tasks, monkeypatch):
    monkeypatch.setattr(registry, "_tasks", {})
    monkeypatch.setitem(connections["default"].settings_dict["OPTIONS"], "isolation_level", 4)
    assert messages() == []


def test_another_backend_only_gets_warnings_about_schedules(settings):
    module = "django.tasks" if django.VERSION >= (6, 0) else "django_tasks"
    settings.TASKS = {"default": {"BACKEND": f"{module}.backends.dummy.DummyBackend"}}
    assert {message.msg.partition(" runs: ")[0][-5:] for message in messages()} == {"never"}  # the shop's schedule


@pytest.mark.parametrize("key", ["ENQUEUE_ON_COMMIT", "CONCURRENCY"])
def test_warns_about_a_tasks_key_that_django_ignores(tasks, key):
    tasks(**{key: True})
    message = only_message()
    assert (message.id, message.level) == ("dhara.W002", Warning("").level)
    assert message.msg == f"TASKS['default'][{key!r}] is ignored."


def test_warns_about_a_misspelled_environment_variable(tasks, monkeypatch):
    monkeypatch.setenv("DHARA_CONCURENCY", "5")
    message = only_message()
    assert (message.id, message.hint) == ("dhara.W003", "Did you mean DHARA_CONCURRENCY?")


def test_warns_about_an_unneeded_backport_without_repeating_messages(settings, tasks):
    pytest.importorskip("django_tasks")
    if django.VERSION < (6, 0):
        pytest.skip("needs Django 6.0 or later")
    tasks(OPTIONS={"CONCURRENCY": 0})
    settings.INSTALLED_APPS = [*settings.INSTALLED_APPS, "django_tasks"]
    assert sorted(message.id for message in messages()) == ["dhara.E004", "dhara.W004"]


def test_warns_when_use_tz_is_false(settings, tasks):
    settings.USE_TZ = False
    assert only_message().id == "dhara.W005"


def test_warns_once_per_database_about_conn_max_age_of_zero(settings, monkeypatch):
    settings.TASKS = {"default": {"BACKEND": BACKEND}, "mail": {"BACKEND": BACKEND}}
    monkeypatch.setitem(connections["default"].settings_dict, "CONN_MAX_AGE", 0)
    assert messages() == []
    backend = {"BACKEND": BACKEND, "OPTIONS": {"REUSE_CONNECTIONS": False}}
    settings.TASKS = {"default": backend, "mail": backend}
    message = only_message()
    assert message.id == "dhara.W006"
    assert "DATABASES['default']['CONN_MAX_AGE']" in message.msg
    monkeypatch.setitem(connections["default"].settings_dict["OPTIONS"], "pool", {"max_size": 112})
    assert messages() == []


@pytest.mark.parametrize(
    ("pool", "size"), [(True, 4), ({"max_size": 9}, 9), ({"min_size": 5}, 5), ({"min_size": 5, "max_size": None}, 5)]
)
def test_warns_about_a_pool_smaller_than_the_concurrency(tasks, monkeypatch, pool, size):
    monkeypatch.setitem(connections["default"].settings_dict["OPTIONS"], "pool", pool)
    message = only_message()
    assert message.id == "dhara.W007"
    assert f"has {size} connections, but" in message.msg
    tasks(OPTIONS={"CONCURRENCY": 2, "ASYNC_CONCURRENCY": 0})
    assert messages() == []


@pytest.mark.parametrize("database", ["default", "queue"])
@pytest.mark.parametrize(
    ("function", "options", "needed"),
    [
        (count, {}, 12),
        (acount, {"ASYNC_CONNECTIONS": "auto"}, 22),
        (acount, {"ASYNC_CONNECTIONS": 0}, 112),
        (acount, {"ASYNC_CONNECTIONS": 8, "ASYNC_CONCURRENCY": 3}, 15),
        (acount, {"ASYNC_CONNECTIONS": 8, "PROCESSES": 4}, 10),
    ],
)
def test_a_pool_needs_the_size_that_the_manual_asks_for(
    tasks, add_database, monkeypatch, database, function, options, needed
):
    assert "`max_size` to threads + async connections + 2" in (ROOT / "docs/topics/database.md").read_text("utf-8")
    monkeypatch.setattr(registry, "importable", lambda: [function])
    add_database("queue", OPTIONS={})
    add_database("unrelated", OPTIONS={"pool": True})
    tasks(OPTIONS={"DATABASE": database, **options})
    for size, expected in (needed - 1, [True]), (needed, []):
        monkeypatch.setitem(connections["default"].settings_dict["OPTIONS"], "pool", {"max_size": size})
        assert [f'"max_size": {needed}}}' in each.hint for each in messages() if each.id == "dhara.W007"] == expected


class Elsewhere:
    """Sends the app to another database."""

    def db_for_write(self, model, **hints):
        return "replica" if model._meta.app_label == "dhara" else None


class NoTables:
    """A router that blocks the app's migrations."""

    def allow_migrate(self, db, app_label, **hints):
        return False if app_label == "dhara" else None


@pytest.mark.parametrize(("name", "id"), [("Elsewhere", "dhara.W008"), ("NoTables", "dhara.W009")])
def test_warns_about_a_conflicting_router(settings, tasks, name, id):
    settings.DATABASE_ROUTERS = [f"{__name__}.{name}"]
    message = only_message()
    assert message.id == id
    assert message.msg.startswith("TASKS['default']['OPTIONS']['DATABASE'] is 'default', but ")


def test_warns_about_a_queue_database_without_a_router(tasks, add_database):
    add_database("queue")
    tasks(OPTIONS={"DATABASE": "queue"})
    assert only_message().id == "dhara.W008"


SOUND = server_checks.ServerSettings(18, False, "read committed", True, True, True, "")


@pytest.mark.parametrize(
    ("facts", "id"),
    [
        ({"version": 14}, "dhara.E010"),
        ({"recovering": True}, "dhara.E011"),
        ({"logged": False}, "dhara.W010"),
        ({"autovacuum": False}, "dhara.W011"),
        ({"table_autovacuum": False}, "dhara.W011"),
        ({"not_durable": "fsync"}, "dhara.W012"),
    ],
)
def test_reports_an_unsuitable_server(tasks, monkeypatch, facts, id):
    monkeypatch.setattr(server_checks, "_fetch_server_settings", lambda database: SOUND._replace(**facts))
    [message] = checks.check_databases(databases=["default"])
    assert message.id == id
    assert message.hint
    assert "DATABASES['default']" in message.msg


def test_a_suitable_server_passes_before_the_first_migration(db, tasks, monkeypatch):
    monkeypatch.setattr(server_checks, "_fetch_server_settings", lambda database: SOUND._replace(logged=None))
    assert list(checks.check_databases(databases=["default"])) == []


def test_the_servers_own_isolation_level_is_asked(tasks, atomic_function, monkeypatch):
    monkeypatch.setattr(
        server_checks, "_fetch_server_settings", lambda database: SOUND._replace(isolation="repeatable read")
    )
    [message] = checks.check_databases(databases=["default"])
    assert message.id == "dhara.E009"
    assert message.msg.startswith("default_transaction_isolation of the server of DATABASES['default']")


def test_the_isolation_level_of_another_server_does_not_count(tasks, atomic_function, monkeypatch, settings):
    monkeypatch.setattr(
        server_checks, "_fetch_server_settings", lambda database: SOUND._replace(isolation="repeatable read")
    )
    settings.TASKS = {"default": {"BACKEND": BACKEND, "OPTIONS": {"DATABASE": "other"}}, "mail": {"BACKEND": BACKEND}}
    assert list(checks.check_databases(databases=["default"])) == []


def test_a_server_is_asked_only_on_request(tasks, monkeypatch):
    asked = []
    monkeypatch.setattr(server_checks, "_fetch_server_settings", lambda database: asked.append(database) or SOUND)
    run_checks()
    run_checks(databases=[])
    assert asked == []
    run_checks(databases=["default"])
    assert asked == ["default"]


@pytest.mark.django_db
def test_the_server_of_the_tests_answers(tasks):
    server = server_checks._fetch_server_settings("default")
    assert server.version >= server_checks.MIN_POSTGRESQL
    assert server[1:6] == (False, "read committed", True, True, True)
    with connections["default"].cursor() as cursor:
        cursor.execute("ALTER TABLE dhara_task SET (autovacuum_enabled = off)")
        cursor.execute("ALTER TABLE dhara_task SET UNLOGGED")
    server = server_checks._fetch_server_settings("default")
    assert (server.table_autovacuum, server.logged) == (False, False)


def test_database_checks_skip_other_backends(settings):
    module = "django.tasks" if django.VERSION >= (6, 0) else "django_tasks"
    settings.TASKS = {"default": {"BACKEND": f"{module}.backends.immediate.ImmediateBackend"}}
    assert list(checks.check_databases(databases=["default"])) == []


def test_an_old_django_without_the_backport_gets_an_install_hint(monkeypatch):
    monkeypatch.setattr(checks, "_has_tasks_api", lambda: False)
    [message] = checks.check_project()
    assert message.id == "dhara.E002"
    assert "pip install 'django-dhara[django52]'" in message.hint
    assert list(checks.check_databases(databases=["default"])) == []


@pytest.mark.parametrize("path", [BACKEND, "django_dhara.shards.ShardedBackend"])
def test_only_the_app_reports_a_mistake_in_a_backends_options(settings, path):
    """The backport calls `check()` of a second set of backends, so only the app may report a mistake."""
    settings.TASKS = {"default": {"BACKEND": path, "OPTIONS": {"CONCURRENCY": 0}}}
    assert len(list(checks.check_backends())) == 1
    assert not task_backends["default"].check()


# These tests run a small project in a subprocess, because the checks that are registered depend on what was imported.


@pytest.fixture
def manage_check(tmp_path):
    """Run `manage.py check` on a project with these settings."""

    def run(settings, *flags):
        (tmp_path / "project.py").write_text(dedent(settings), encoding="utf-8")
        environ = {name: value for name, value in os.environ.items() if not name.startswith(("DHARA_", "DJANGO_"))}
        environ["PYTHONPATH"] = os.pathsep.join([str(tmp_path), str(ROOT)])
        command = [sys.executable, "-m", "django", "check", "--settings=project", *flags]
        return subprocess.run(command, env=environ, capture_output=True, text=True, timeout=TIMEOUT)

    return run


PROJECT = """
    import django
    SECRET_KEY = "x"
    USE_TZ = True
    DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": "nowhere", "CONN_MAX_AGE": 60}}
    TASKS = {"default": {"BACKEND": "django_dhara.backend.DharaBackend", "OPTIONS": {"CONCURRENCY": 0}}}
"""


def test_a_project_without_the_admin_is_checked(manage_check):
    done = manage_check(PROJECT + '    INSTALLED_APPS = ["django_dhara"]')
    assert done.returncode == 1
    assert done.stderr.count("(dhara.E004)") == 1


@pytest.mark.skipif(django.VERSION < (6, 0), reason="needs Django 6.0 or later")
def test_names_the_modules_that_use_the_signals_or_exceptions_of_the_backport(manage_check, tmp_path):
    files = {
        "django_tasks/__init__.py": "from django.tasks import task\nfrom . import exceptions, signals\n"
        "from django.tasks import task_backends as theirs\ntask_backends = type(theirs)()",
        "django_tasks/signals.py": "from django.dispatch import Signal, receiver\ntask_finished = Signal()",
        "django_tasks/exceptions.py": "class TaskResultDoesNotExist(Exception): ...",
        "library/__init__.py": "from django.dispatch import receiver\nfrom django_tasks import task",
        "shop/__init__.py": "",
        "shop/models.py": "from django_tasks import signals",
        "shop/tasks.py": "from django_tasks.signals import task_finished",
        "shop/urls.py": "from django_tasks.exceptions import TaskResultDoesNotExist as Missing\nurlpatterns = []",
    }
    for path, text in files.items():
        (tmp_path / path).parent.mkdir(exist_ok=True)
        (tmp_path / path).write_text(text, encoding="utf-8")
    project = PROJECT + '    INSTALLED_APPS = ["django_dhara", "library"]\n'
    assert "dhara.W004" not in manage_check(project).stderr
    project += '    INSTALLED_APPS += ["shop"]\n    ROOT_URLCONF = "shop.urls"\n'
    done = manage_check(project, "--tag=celery")  # with this tag, no other check has imported the URLs
    assert "are imported in shop.models, shop.tasks, shop.urls. " in done.stderr
    assert "dhara.W004" not in manage_check(project + "    TASKS = {}").stderr


def test_a_project_with_all_apps_gets_each_message_once(manage_check):
    apps = '["django.contrib.auth", "django.contrib.contenttypes", "django_dhara"]'
    done = manage_check(PROJECT + f'    INSTALLED_APPS = {apps} + ["django_tasks"] * (django.VERSION < (6, 0))')
    assert done.returncode == 1
    assert done.stderr.count("(dhara.") == 1


def test_a_project_without_the_app_is_told_to_install_it(manage_check, tmp_path):
    app = tmp_path / "shop"
    app.mkdir()
    (app / "__init__.py").touch()
    module = "django.tasks" if django.VERSION >= (6, 0) else "django_tasks.checks"
    (app / "models.py").write_text(f"import {module}\nfrom django_dhara.tasks import task\n", encoding="utf-8")
    done = manage_check(PROJECT.replace('"CONCURRENCY": 0', "") + '    INSTALLED_APPS = ["shop"]')
    assert done.returncode == 1
    assert "dhara.E001" in done.stderr
    assert "Traceback" not in done.stderr


# Check ids must stay stable, because users silence checks by id.


def ids(text):
    return sorted(set(re.findall(r"dhara\.[EW]\d{3}", text)))


FILES = [
    "__init__",
    "backends",
    "connections",
    "deployment",
    "server",
    "settings",
    "variables",
    "versions",
    "../backend",
]
SOURCE = "".join((Path(checks.__file__).parent / f"{name}.py").read_text("utf-8") for name in FILES)


def test_every_id_has_a_test():
    here = Path(__file__).parent
    files = Path(__file__), here / "test_surroundings.py", here.parent / "conf/test_unknown_keys.py"
    assert ids("".join(file.read_text("utf-8") for file in files)) == ids(SOURCE)


# DHARA, the settings of the whole project


def no_function(function, payload):
    return payload


@pytest.mark.parametrize(
    ("given", "said", "hint"),
    [
        ([], "DHARA must be a dict, not list.", ""),
        ({"REDAKT": "a.b"}, "DHARA['REDAKT'] is not a setting of django_dhara.", "Did you mean 'REDACT'?"),
        ({"redact": "a.b"}, "DHARA['redact'] is not a setting of django_dhara.", "Did you mean 'REDACT'?"),
        ({"REDACT": 7}, "DHARA['REDACT'] must be a string, not 7.", ""),
        ({"REDACT": "nowhere.redact"}, "DHARA['REDACT'] is 'nowhere.redact', which cannot be imported", None),
        ({"REDACT": "tests.checks.test_checks.ROOT"}, "which must be a function, not PosixPath", None),
    ],
)
def test_each_error_in_the_dhara_setting_is_reported_once(tasks, settings, given, said, hint):
    settings.DHARA = given
    [message] = [message for message in messages() if message.id == "dhara.E012"]
    assert said in message.msg
    assert hint is None or hint in message.hint


def test_read_raises_for_an_invalid_setting_and_usable_ignores_it(settings):
    assert project.read().redact == ""
    settings.DHARA = {"REDACT": "tests.checks.test_checks.no_function"}
    assert project.read().redact == "tests.checks.test_checks.no_function"
    settings.DHARA = {"REDACT": 7}
    assert project.read_with_fallbacks().redact == ""
    with pytest.raises(ImproperlyConfigured, match=r"DHARA\['REDACT'\] must be a string, not 7"):
        project.read()
