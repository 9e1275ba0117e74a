"""Settings of the example project: a small shop whose receipts are sent by tasks.

Set `DATABASE_URL` to use an existing PostgreSQL server. Without it, the first connection starts a private one.
"""

from pathlib import Path

import environ

from example_project import localdb

BASE_DIR = Path(__file__).resolve().parent.parent
env = environ.Env()

# A key for a demo on one machine; a real site takes it from its environment.
SECRET_KEY = env.str("SECRET_KEY", default="demo-only")
DEBUG = env.bool("DEBUG", default=True)
ALLOWED_HOSTS = env.list("ALLOWED_HOSTS", default=["localhost", "127.0.0.1", "[::1]"])

INSTALLED_APPS = [
    "django.contrib.admin",
    "django.contrib.auth",
    "django.contrib.contenttypes",
    "django.contrib.messages",
    "django.contrib.sessions",
    "django.contrib.staticfiles",
    "django_dhara",
    "example_project.shop",
]

MIDDLEWARE = [
    "django.middleware.security.SecurityMiddleware",
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.middleware.common.CommonMiddleware",
    "django.middleware.csrf.CsrfViewMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
    "django.contrib.messages.middleware.MessageMiddleware",
]

TEMPLATES = [
    {
        "BACKEND": "django.template.backends.django.DjangoTemplates",
        "APP_DIRS": True,
        "OPTIONS": {
            "context_processors": [
                "django.template.context_processors.request",
                "django.contrib.auth.context_processors.auth",
                "django.contrib.messages.context_processors.messages",
            ]
        },
    }
]

ROOT_URLCONF = "example_project.urls"
DATABASES = {"default": env.db("DATABASE_URL") if "DATABASE_URL" in env.ENVIRON else localdb.database()}

# The admin shows what a failed or long run has logged. Without this, that would be only warnings and errors.
LOGGING = {"version": 1, "disable_existing_loggers": False, "loggers": {"example_project.shop": {"level": "INFO"}}}

STATIC_URL = "static/"
USE_TZ = True
TIME_ZONE = "UTC"
