"""Django settings for Celery in W19, W28 and W30."""

import os

import harness

SECRET_KEY = "benchmark"
USE_TZ = True
DATABASES = {"default": harness.django_database(int(os.environ.get("BENCH_CONN_MAX_AGE", "60")))}
