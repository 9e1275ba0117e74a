"""Real Celery libraries with a real worker. The cases share one project, because it is slow to start."""

import re
import signal
from pathlib import Path

import pytest

from tests.moving.shop import needs
from tests.support.moving import redis_url, shop  # noqa: F401
from tests.support.polling import TIMEOUT, until

pytestmark = [pytest.mark.thorough, pytest.mark.peers, needs("tenant_schemas_celery")]

MODULES = {path.stem: path.read_text() for path in Path(__file__).with_name("libraries").glob("[a-z]*.py")}
SETTINGS = """
import sentry_sdk
from shop.outside import Sentry
sentry_sdk.init("http://key@127.0.0.1:9/1", transport=Sentry)
INSTALLED_APPS += ["djcelery_email", "django_structlog", "celery_progress", "health_check", "django_celery_results"]
EMAIL_BACKEND, CELERY_EMAIL_BACKEND = "djcelery_email.backends.CeleryEmailBackend", "shop.outside.Mail"
CELERY_EMAIL_TASK_CONFIG = dict(default_retry_delay=0)
DJANGO_STRUCTLOG_CELERY_ENABLED = True
from django_guid.integrations import CeleryIntegration
INSTALLED_APPS += ["django_guid"]
DJANGO_GUID = dict(INTEGRATIONS=[CeleryIntegration()])
"""
TENANTS_AND_LOCKS = """
INSTALLED_APPS = SHARED_APPS = ["django_tenants", "django.contrib.contenttypes", *INSTALLED_APPS]
TENANT_APPS, TENANT_MODEL, TENANT_DOMAIN_MODEL = ["django.contrib.contenttypes"], "shop.Tenant", "shop.Domain"
DATABASES["default"]["ENGINE"] = "django_tenants.postgresql_backend"
DATABASE_ROUTERS = ["django_tenants.routers.TenantSyncRouter"]
CELERY_SINGLETON_BACKEND_URL = {0!r}
CELERY_ONCE = dict(backend="celery_once.backends.Redis", settings=dict(url={0!r}))
TASKS["default"]["OPTIONS"] = dict(SWEEP_SECONDS=0.5)
"""
APP = """
app = Celery("shop")
app.config_from_object("django.conf:settings", namespace="CELERY")
app.autodiscover_tasks()
"""
STAND_IN = f"""
from django_dhara.contrib.celery import stand_in_for_celery
stand_in_for_celery()
from django_structlog.celery.steps import DjangoStructLogInitStep
from tenant_schemas_celery.app import CeleryApp as Celery
{APP}
app.steps["worker"].add(DjangoStructLogInitStep)
"""
IMPORTS = f"""
from django_dhara.contrib.celery import Celery, adopt_shared_tasks
adopt_shared_tasks()
{APP}
"""
URLS = """
from django.urls import path
from health_check.views import HealthCheckView
urlpatterns = [path("health", HealthCheckView.as_view(checks=["health_check.contrib.celery.Ping"]))]
"""
MIGRATE = """
from django.core.management import call_command
call_command("migrate", run_syncdb=True, verbosity=0, skip_checks=True)
"""
MAIL_AND_FAIL = """
from django.core.mail import send_mass_mail
send_mass_mail([(str(number), "", "shop@example.com", ["you@example.com"]) for number in range(5)])
fail.delay()
"""


def start_worker(shop, *flags):
    worker = shop.start("new", "python", "manage.py", "dhara_worker", *flags)
    until(lambda: worker.child.poll() is not None or "delivered mail" in worker.log.read_text())
    assert worker.child.poll() is None
    return worker


def expect_mails_and_error(worker):
    def logged(pattern):
        return sorted(re.findall(pattern, worker.log.read_text()))

    until(lambda: len(logged("delivered mail")) >= 5 and logged("Sentry got"))
    worker.stop()
    assert logged(r"refused mail (\d)") == ["0", "2", "4"]
    assert logged(r"delivered mail (\d)") == ["0", "1", "2", "3", "4"]
    assert logged(r"Sentry got (\S+)\.") == ["shop.tasks.fail"]
    assert logged("Traceback.*\n.*contrib/celery/signals.py") == []
    return logged(r"\(dhara\.(\w+)\)")


def test_libraries_work_with_the_stand_in(shop, redis_url):
    modules = MODULES | {"__init__": STAND_IN}
    shop.release("new", "import shop" + SETTINGS + TENANTS_AND_LOCKS.format(redis_url), modules.pop("tasks"), **modules)
    doomed = shop.python("new", f"{MIGRATE}{MAIL_AND_FAIL}\nfrom shop.scenes import *\ndie_before_the_commit()")
    assert doomed.child.wait(TIMEOUT) == -signal.SIGKILL, doomed.log.read_text()
    worker = start_worker(shop)
    scenes = "tenants(), tenants_of_later_tasks(), tenants_that_change_in_a_flow(), tenants_on_threads()\n"
    scenes += "locks_of_tenants(), locks(), lock_of_a_dead_process(), progress(), logging_context(), health()"
    explicit = "try: import sentry_sdk.integrations.celery\nexcept Exception as error: print(error)"
    said = shop.python("new", f"from shop.scenes import *\n{scenes}\n{explicit}").output()
    assert "Remove CeleryIntegration" in said
    assert expect_mails_and_error(worker) == ["W113"]


def test_with_celery_imported_each_library_works_or_is_reported_by_a_check(shop, redis_url, monkeypatch):
    monkeypatch.setenv("CELERY_BROKER_URL", redis_url)  # for a task that would stay with Celery
    tasks = "from shop import app\n@app.task\ndef fail(): raise ValueError('no stock')"
    modules = {"__init__": IMPORTS, "outside": MODULES["outside"], "urls": URLS}
    shop.release("new", f"import shop{SETTINGS}ROOT_URLCONF = 'shop.urls'", tasks, **modules)
    shop.python("new", MIGRATE + MAIL_AND_FAIL).output()
    worker = start_worker(shop, "--processes", "1")
    assert expect_mails_and_error(worker) == ["W111", "W111", "W112", "W112", "W113"]
    assert "CeleryReceiver.receiver_before_task_publish (before_task_publish)" in worker.log.read_text()
