"""A site with Django's admin and one queue, for W27. It runs an action, and prints what that has cost as JSON.

python new_site.py start|migrate|check none|dhara|celery

For `check`, which W33 times, Dhara's site also has the HTTP API.
"""

import json
import os
import resource
import sys
import time

import django
from django.conf import settings

_APPS = {"none": [], "dhara": ["django_dhara"], "celery": ["django_celery_beat", "django_celery_results"]}
_CONTRIB = ("admin", "auth", "contenttypes", "sessions", "messages", "staticfiles")
_MIDDLEWARE = {"sessions": "Session", "auth": "Authentication", "messages": "Message"}

urlpatterns = []


def configure(queue):
    """Use the settings of a new project, and add the queue."""
    processors = [f"django.contrib.{app}.context_processors.{app}" for app in ("auth", "messages")]
    options = {"context_processors": ["django.template.context_processors.request", *processors]}
    has_package = queue == "dhara" and django.VERSION < (6, 0)
    settings.configure(
        SECRET_KEY="benchmark",
        ROOT_URLCONF="__main__",
        STATIC_URL="/static/",
        INSTALLED_APPS=[*(f"django.contrib.{app}" for app in _CONTRIB), *_APPS[queue], *["django_tasks"] * has_package],
        MIDDLEWARE=[f"django.contrib.{app}.middleware.{name}Middleware" for app, name in _MIDDLEWARE.items()],
        TEMPLATES=[{"BACKEND": "django.template.backends.django.DjangoTemplates", "OPTIONS": options}],
        DATABASES={"default": json.loads(os.environ["BENCH_SITE_DATABASE"])},
        **{"TASKS": {"default": {"BACKEND": "django_dhara.backend.DharaBackend"}}} if queue == "dhara" else {},
    )


def start(queue):
    """Set Django up, load the URLconf, and declare one task."""
    if queue == "celery":
        from celery import Celery

        Celery("site").config_from_object("django.conf:settings", namespace="CELERY")
    django.setup()
    from django.contrib import admin
    from django.urls import path, reverse

    urlpatterns.append(path("admin/", admin.site.urls))
    reverse("admin:index")
    if queue != "none":
        from new_site_task import declare

        declare(queue)


def main(action, queue):
    """Print the costs of this process."""
    began = time.monotonic()
    configure(queue)
    start(queue)
    if action == "check" and queue == "dhara":
        from django.urls import include, path

        urlpatterns.append(path("dhara/", include("django_dhara.api.urls")))
    if action != "start":
        from django.core.management import execute_from_command_line

        execute_from_command_line(["manage.py", action, "--verbosity=0"])
    kilobytes = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / (1024 if sys.platform == "darwin" else 1)
    figures = {"cpu": 1000 * time.process_time(), "memory": kilobytes / 1024, "modules": len(sys.modules)}
    json.dump(figures if action == "start" else {"migrate": 1000 * (time.monotonic() - began)}, sys.stdout)


if __name__ == "__main__":
    main(*sys.argv[1:])
