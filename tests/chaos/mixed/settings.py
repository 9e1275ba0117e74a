"""Settings of the mixed profile. It omits the shop and contrib apps, and keeps finished tasks for only seconds."""

import os

from django_dhara.retry import exponential
from tests.chaos.mixed import tenancy
from tests.chaos.mixed.catalog import RETENTION
from tests.chaos.plan import Plan
from tests.chaos.settings import *  # noqa: F403
from tests.chaos.settings import INSTALLED_APPS, TASKS
from tests.support.mail_settings import mail_settings

INSTALLED_APPS = [app for app in INSTALLED_APPS if app != "example_project.shop" and ".contrib." not in app]
INSTALLED_APPS += ["tests.chaos.mixed"]
MIDDLEWARE, TEMPLATES, ROOT_URLCONF = [], [], None
if os.environ["CHAOS_ROLE"].startswith("operator"):  # the system checks of a worker would import the API
    ROOT_URLCONF = "django_dhara.api.urls"
TASKS["default"]["OPTIONS"] |= {f"RETAIN_{state}_SECONDS": seconds for state, seconds in RETENTION.items()}
TASKS["default"]["OPTIONS"] |= {"PRUNE_SECONDS": 1, "BACKOFF_CAP_SECONDS": 0.5}
if tenancy.HAS_HOOK:
    TASKS["default"]["OPTIONS"] |= {"HOOKS": ["django_dhara.contrib.tenants.Tenant"]}
tenancy.install()
# The run has one server, so this backend has one shard. tests/processes/test_shards.py has faults on three servers.
TASKS["tenants"] = {
    "BACKEND": "django_dhara.shards.ShardedBackend",
    "OPTIONS": {"SHARDS": ["default"], "DEFAULT_SHARD": "default"},
}

_MAIL = mail_settings(Plan.here().smtp_port)
_MAIL.setdefault("DHARA_EMAIL", {})["backoff"] = exponential(base=0.2, cap=0.5)
globals().update(_MAIL)
