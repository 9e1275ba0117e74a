"""Django settings for django_dhara's runs: only what the documentation recommends."""

import os
from importlib import import_module

import django

from benchmarks.peers.shared import harness
from django_dhara import __version__

SECRET_KEY = "benchmark"
USE_TZ = True
INSTALLED_APPS = ["django_dhara", "benchmarks.ours"]
if django.VERSION < (6, 0):
    INSTALLED_APPS.append("django_tasks")
DATABASES = {"default": harness.django_database(int(os.environ.get("BENCH_CONN_MAX_AGE", "60")))}
# The site of W9. The system checks import it, so W28 leaves it out: both of its queues must load the same site.
if harness.WORKLOAD != "W28":
    ROOT_URLCONF = "benchmarks.ours.urls"
ALLOWED_HOSTS = ["127.0.0.1"]
TASKS = {"default": {"BACKEND": "django_dhara.backend.DharaBackend", "QUEUES": []}}
if __version__.startswith(("1.1.", "1.2.")):  # only these versions need it, and 1.0 would refuse it
    DHARA = {"DEFAULTS": import_module("django_dhara.conf.defaults").VERSIONS[-1]}
LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "handlers": {"stderr": {"class": "logging.StreamHandler"}},
    "root": {"handlers": ["stderr"], "level": "WARNING"},
    # Django's loggers are at INFO by default, which would log two lines for each run.
    "loggers": {"django": {"level": "WARNING"}},
}
