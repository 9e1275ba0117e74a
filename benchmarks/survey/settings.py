"""The settings of W33: a site with the admin, the HTTP API, and a second backend that has a hook."""

from benchmarks.ours.admin_settings import *  # noqa: F403
from benchmarks.ours.admin_settings import DATABASES, TASKS

DATABASES["default"]["OPTIONS"] = {"options": "-c jit=on"}  # the default, which the suite's server turns off
ROOT_URLCONF = "benchmarks.survey.floors"
MAILERS = {
    "default": {"BACKEND": "django_dhara.mail.EmailBackend", "OPTIONS": {"using": "memory"}},
    "memory": {"BACKEND": "django.core.mail.backends.locmem.EmailBackend"},
}
TASKS["hooked"] = {**TASKS["default"], "OPTIONS": {"HOOKS": ["benchmarks.survey.tasks.RequestId"]}}
