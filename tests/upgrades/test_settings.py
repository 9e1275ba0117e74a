"""The settings of 1.2 need no edit. They are read from that version's code and manual."""

import ast
import re
import subprocess
import sys

import pytest
from django.test import override_settings

from django_dhara.testing import run_all
from tests.app.tasks import add
from tests.support.admin import LIST, a_client
from tests.support.api import Api, a_secret
from tests.support.processes import Process, url_of
from tests.upgrades import versions

pytestmark = pytest.mark.thorough

BACKEND = {"BACKEND": "django_dhara.backend.DharaBackend", "QUEUES": []}
LIST_SETTINGS = """
from django_dhara.conf import OPTIONS, defaults, project
def values(fields, other):
    return {name.upper(): [each.default, *other.get(name, ())] for name, each in fields.items()}
new_values = {name: [value] for name, value in defaults.NEW_VALUES.items()}
print({"OPTIONS": values(OPTIONS, new_values), "DHARA": values(project.KEYS, {"defaults": defaults.VERSIONS})})
"""


@pytest.fixture
def release():
    return versions.SIXTH


@pytest.fixture
def old_settings(folders):
    """For OPTIONS and for DHARA, the values that each key has had by default."""
    found = ast.literal_eval(
        subprocess.check_output([sys.executable, "-c", LIST_SETTINGS], cwd=folders["previous"]).decode()
    )
    assert ("STRICT_REPLAYS" in found["OPTIONS"], "DEFAULTS" in found["DHARA"]) == (True, True)
    return found


@pytest.mark.slow
def test_each_setting_leaves_the_admin_and_the_api_working(old_settings, db):
    client, api = a_client(superuser=True), Api(a_secret())
    for where, keys in old_settings.items():
        for key, value in [(name, value) for name, values in keys.items() for value in values]:
            given = {"OPTIONS": {}, "DHARA": {}} | {where: {key: value}}
            with override_settings(DHARA=given["DHARA"], TASKS={"default": BACKEND | {"OPTIONS": given["OPTIONS"]}}):
                response = api.post("/tasks", {"type": add.module_path, "payload": {"args": [40, 2]}})
                assert response.json()["payload"]["args"] == [40, 2], key
                assert [result.return_value for result in run_all()] == [42], key
                assert f"?function={add.module_path}" in client.get(f"{LIST}run/").text, key


@pytest.fixture
def site(folders, database, make_tables, tmp_path):
    """Return a function that runs a command of this version in a project that follows the manual of 1.2."""
    make_tables("previous")
    quickstart, production = (
        re.findall(r"```python\n(.*?)```", (folders["previous"] / "docs" / page).read_text("utf-8"), re.DOTALL)
        for page in ("tutorial/quickstart.md", "howto/production.md")
    )
    _, configuration, tasks, enqueue, *_ = quickstart
    (tmp_path / "shop").mkdir()
    database.rows("DELETE FROM django_migrations WHERE app = 'shop' RETURNING 1")  # those are the example project's
    (tmp_path / "shop/tasks.py").write_text(tasks)
    start = f"""import environ
SECRET_KEY, USE_TZ, EMAIL_BACKEND = "x", True, "django.core.mail.backends.dummy.EmailBackend"
DATABASES = {{"default": environ.Env.db_url_config({url_of(database.parameters)!r})}}
INSTALLED_APPS = ["django.contrib.auth", "django.contrib.contenttypes", "shop"]
"""
    # Nothing listens there, so no heartbeat leaves this machine.
    settings = start + configuration + production[0].replace("https://hc-ping.com/…", "http://127.0.0.1:1/")

    def run(*words, more="", **env):
        (tmp_path / "site_settings.py").write_text(f"{settings}\n{more}")
        log = tmp_path / f"{len(list(tmp_path.iterdir()))}.log"
        process = Process([sys.executable, "-Bm", "django", *words], log, tmp_path, "site_settings", **env)
        assert process.ends() == 0, process.log
        return process.log

    run.enqueue = enqueue
    return run


def test_a_project_that_follows_the_manual_runs_unchanged(site):
    environment = {"DHARA_ENVIRONMENT": "production"}
    site("dhara_migrate", "--allow-newer", **environment)
    site("dhara_adopt", "--tasks", "keep", "--schedules", "keep", **environment)
    site("shell", "-c", site.enqueue, **environment)
    report = site("check", "--deploy", "--database", "default", **environment)
    assert "(dhara.W031) DHARA['DEFAULTS'] is not a setting of django_dhara, and is ignored." in report
    assert "Welcome, ada!" in site("dhara_worker", "--no-reload", "--burst", **environment)


@pytest.mark.parametrize("index", [0, -1], ids=["defaults of 1.0", "defaults of 1.2"])
def test_a_worker_runs_with_all_settings_and_their_variables(site, old_settings, index):
    options, dhara = ({key: values[index] for key, values in keys.items()} for keys in old_settings.values())
    more = f"TASKS['default']['OPTIONS'], DHARA = {options!r}, {dhara!r}"
    variables = {f"DHARA_{key}": value for key, value in options.items() if isinstance(value, bool)}
    site("migrate", more=more)
    site("shell", "-c", site.enqueue, more=more)
    assert "Welcome, ada!" in site("dhara_worker", "--burst", more=more, **variables)
