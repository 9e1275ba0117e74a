"""Settings of the mixed profile. It omits the shop and contrib apps, and keeps finished tasks for only seconds."""

import os
from copy import deepcopy

from django_dhara.retry import exponential
from tests.chaos.mixed import tenancy
from tests.chaos.mixed.catalog import RETENTION
from tests.chaos.plan import Plan
from tests.chaos.profiles import EAST
from tests.chaos.settings import *  # noqa: F403
from tests.chaos.settings import DATABASES, INSTALLED_APPS, TASKS
from tests.support.mail_settings import mail_settings

INSTALLED_APPS = [app for app in INSTALLED_APPS if app != "example_project.shop" and ".contrib." not in app]
INSTALLED_APPS += ["tests.chaos.mixed"]
MIDDLEWARE, TEMPLATES, ROOT_URLCONF = [], [], None
if os.environ["CHAOS_ROLE"].startswith("operator"):  # the system checks of a worker would import the API
    ROOT_URLCONF = "django_dhara.api.urls"
TASKS["default"]["OPTIONS"] |= {f"RETAIN_{state}_SECONDS": seconds for state, seconds in RETENTION.items()}
TASKS["default"]["OPTIONS"] |= {"PRUNE_SECONDS": 1, "BACKOFF_CAP_SECONDS": 0.5}
TASKS["default"]["OPTIONS"] |= {"REPORT_AFTER_FAILURES": 1}
if tenancy.HAS_HOOK:
    TASKS["default"]["OPTIONS"] |= {"HOOKS": ["django_dhara.contrib.tenants.Tenant"]}
tenancy.install()
SHARDS = ["default"]
if Plan.here().has_two_shards:
    SHARDS.append(EAST)
    DATABASES[EAST] = deepcopy(DATABASES["default"]) | {"NAME": EAST}
    TASKS[EAST] = TASKS["default"] | {"OPTIONS": TASKS["default"]["OPTIONS"] | {"DATABASE": EAST}}
# Followers that are not sharded need a backend with one shard.
TASKS["tenants"] = {
    "BACKEND": "django_dhara.shards.ShardedBackend",
    "OPTIONS": {"SHARDS": ["default"], "DEFAULT_SHARD": "default"},
}
TASKS["regions"] = {
    "BACKEND": "django_dhara.shards.ShardedBackend",
    "OPTIONS": {"SHARDS": SHARDS, "DEFAULT_SHARD": "default", "ROUTER": f"{__name__}.choose_shard"},
}

DHARA = {"ALERT_LEVEL": "note", "ALERT_CHECK_SECONDS": 2, "ALERT_AFTER_SECONDS": 0, "ALERT_CLEAR_SECONDS": 0}
DHARA |= {"ENVIRONMENT": "chaos"}

_MAIL = mail_settings(Plan.here().smtp_port)
_MAIL.setdefault("DHARA_EMAIL", {})["backoff"] = exponential(base=0.2, cap=0.5)
globals().update(_MAIL)


def choose_shard(task, arguments):
    return arguments.get("route")
