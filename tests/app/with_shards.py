"""Settings for processes that use three servers as shards. SHARD_URLS has the URLs of the second and third."""

import os

import environ

from tests.settings import *  # noqa: F403
from tests.settings import DATABASES

_URLS = dict(zip(("db_eu", "db_us"), os.environ["SHARD_URLS"].split(), strict=True))
DATABASES |= {alias: environ.Env.db_url_config(url) for alias, url in _URLS.items()}
TASKS = {
    "default": {
        "BACKEND": "django_dhara.shards.ShardedBackend",
        "OPTIONS": {"SHARDS": ["home", "eu", "us"], "ROUTER": "tests.app.sharded.by_tenant"},
    },
    **{
        shard: {"BACKEND": "django_dhara.backend.DharaBackend", "QUEUES": [], "OPTIONS": {"DATABASE": database}}
        for shard, database in {"home": "default", "eu": "db_eu", "us": "db_us"}.items()
    },
}
DHARA = {"TASK_MODULES": ["tests.app.sharded_project"]}
