"""Settings of the tests: the example project's apps and ours, on a PostgreSQL cluster of their own."""

import decimal
import faulthandler
import json
import os
import signal

# Before localdb reads it: a cluster apart from the demo's, without fsync.
os.environ.setdefault("LOCALDB_PROFILE", "test")
# Each process of pytest-xdist gets its own. An open transaction keeps dead rows in all databases of its cluster, and
# would change how much the statements of other tests read.
if not os.environ["LOCALDB_PROFILE"].endswith(_process := os.environ.get("PYTEST_XDIST_WORKER", "")):
    os.environ["LOCALDB_PROFILE"] += f"-{_process}"

from example_project.settings import *  # noqa: F403
from example_project.settings import DATABASES, INSTALLED_APPS

INSTALLED_APPS = [*INSTALLED_APPS, "tests.app"]
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"  # the default only since Django 6.0
DEBUG = False
PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]
if "DATABASE_URL" not in os.environ:
    # Two test runs on one machine share the private server, but not their tables.
    DATABASES["default"]["TEST"] = {"NAME": f"test_dhara_{os.getpid()}"}
TASKS = {"default": {"BACKEND": "django_dhara.backend.DharaBackend", "QUEUES": []}}
TASKS["default"]["OPTIONS"] = {"SWEEP_SECONDS": 0.3, "POLL_SECONDS": 0.2}
SILENCED_SYSTEM_CHECKS = ["dhara.I005"]  # the modules of tests/app read variables of their own
DHARA = json.loads(os.environ.get("DHARA_TEST_SETTINGS", "{}"))
if "DHARA_TEST_DB" in os.environ:
    # A worker that a test has started: on the test's database, and with all that it has to say. It shows no pages, and
    # children that need not import those start sooner.
    INSTALLED_APPS[INSTALLED_APPS.index("django.contrib.admin")] = "django.contrib.admin.apps.SimpleAdminConfig"
    DATABASES["default"]["NAME"] = os.environ["DHARA_TEST_DB"]
    DATABASES["default"].update(json.loads(os.environ.get("DHARA_TEST_DATABASE", "{}")))
    DEBUG = os.environ.get("DHARA_TEST_DEBUG") == "1"
    LOGGING = (
        {}
        if os.environ.get("DHARA_TEST_LOGGING") == "none"
        else {
            "version": 1,
            "disable_existing_loggers": False,
            "formatters": {"line": {"format": "%(levelname)s %(name)s: %(message)s"}},
            "handlers": {"stderr": {"class": "logging.StreamHandler", "formatter": "line"}},
            "root": {"handlers": ["stderr"], "level": os.environ.get("DHARA_TEST_LOG_LEVEL", "INFO")},
        }
    )
FORCE_SCRIPT_NAME = os.environ.get("DHARA_TEST_SCRIPT_NAME")
if context := os.environ.get("DHARA_TEST_DECIMALS"):
    (decimal.DefaultContext if context == "default" else decimal.getcontext()).prec = 12
if "COVERAGE_PROCESS_START" in os.environ and hasattr(signal, "SIGXCPU"):  # the imitation of Windows lacks it
    # Sent in place of SIGKILL when a test ends. coverage.py has patched `_exit()` to save its data first.
    signal.signal(signal.SIGXCPU, lambda *_: os._exit(128 + signal.SIGKILL))
    from tests.coverage_saves import protect_saves

    protect_saves()
if "TEST_STACKS" in os.environ and hasattr(signal, "SIGWINCH"):  # see support/diagnosis.py
    faulthandler.register(signal.SIGWINCH, file=2)
if "MUTANT_SURVEY" in os.environ:
    from tests.mutants.survey import watch

    watch()
if path := os.environ.get("DHARA_TEST_SPANS"):
    from tests.support.observers import trace_to

    trace_to(path)
    INSTALLED_APPS.append("django_dhara.contrib.otel")
if path := os.environ.get("DHARA_TEST_EVENTS"):
    from tests.support.observers import report_to

    report_to(path)
    INSTALLED_APPS.append("django_dhara.contrib.sentry")
    DHARA |= {"SENTRY_ATTEMPTS": "DHARA_TEST_NO_ATTEMPTS" not in os.environ}
if dsn := os.environ.get("DHARA_TEST_SPANS_DSN"):
    from tests.support.traces import send_to

    send_to(dsn, float(os.environ["DHARA_TEST_SAMPLE_RATE"]))
    INSTALLED_APPS.append("django_dhara.contrib.sentry")
    DHARA |= {"SENTRY_MONITORS": ["*"]}
