"""Django settings for Celery in W19 and W28."""

import harness

SECRET_KEY = "benchmark"
USE_TZ = True
DATABASES = {"default": harness.django_database(60)}
