"""Django settings for Celery in W19, W28 and W30."""

import harness

SECRET_KEY = "benchmark"
USE_TZ = True
DATABASES = {"default": harness.django_database(60)}
