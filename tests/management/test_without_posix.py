"""What docs/howto/sqlite-and-windows.md promises, on an imitation of Windows."""

import subprocess
import sys

import pytest

from django_dhara import task
from django_dhara.errors import SoftTimeout
from example_project.localdb.place import PROJECT
from tests.support import processes

pytestmark = pytest.mark.thorough

START = """
from tests.support.without_posix import remove_posix
remove_posix()
import os, sys, django
os.environ.update(DJANGO_SETTINGS_MODULE="tests.settings", DATABASE_URL=sys.argv[1])
from django.conf import settings
settings.TASKS["default"]["BACKEND"] = sys.argv[2]
django.setup()
from io import StringIO
from django.core.management import CommandError, call_command, get_commands
from django.test import Client
from django.contrib.auth.models import User
from tests.management.test_without_posix import spin

client = Client(headers={"host": "localhost"})
call_command("migrate", verbosity=0)
client.force_login(User.objects.create_superuser("ann"))
"""
EACH_COMMAND = """
for name in sorted(name for name, app in get_commands().items() if app == "django_dhara"):
    try:
        call_command(name, stdout=StringIO())
    except CommandError as error:
        if "needs a POSIX system" in str(error):
            print(name)
"""
ON_SQLITE = """
assert spin.enqueue().return_value == "interrupted"
assert "PostgreSQL" in client.get("/admin/dhara/task/").text
"""
ON_POSTGRESQL = """
import importlib, pkgutil, django_dhara
from django_dhara.testing import run_all
result = spin.enqueue()
assert result.id in client.get("/admin/dhara/task/").text
run_all()
result.wait(timeout=30)
assert result.return_value == "interrupted"
call_command("dhara_reaper", "--once", stdout=StringIO())
for module in pkgutil.walk_packages(django_dhara.__path__, "django_dhara."):
    if not module.name.endswith((".tenants", ".multitenant", ".otel", ".sentry")):  # these need other packages
        importlib.import_module(module.name)
call_command("check", "--deploy", "--tag=celery", stdout=StringIO())
"""


@task(soft_timeout=0.1, max_attempts=1)
def spin():
    try:
        while True:
            sum(range(1000))
    except SoftTimeout:
        return "interrupted"


def run(code, url, backend):
    words = [sys.executable, "-c", START + code + EACH_COMMAND, url, f"django_dhara.{backend}"]
    refused = subprocess.check_output(words, cwd=PROJECT, text=True, stdin=subprocess.DEVNULL, timeout=300).split()
    assert refused == ["dhara_dev", "dhara_doctor", "dhara_reaper", "dhara_top", "dhara_worker"]


def test_a_site_runs_on_sqlite_and_no_command_ends_in_a_traceback():
    run(ON_SQLITE, "sqlite://:memory:", "testing.InlineBackend")


def test_a_site_runs_on_postgresql_and_no_command_ends_in_a_traceback(transactional_db):
    run(ON_POSTGRESQL, processes.url_of(processes.test_database()), "backend.DharaBackend")
