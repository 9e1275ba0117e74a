"""System checks. A definite mistake in the settings is an Error; anything that may be intentional is a Warning.

    backends.py      checks each DharaBackend in TASKS
    shards.py        checks sharded backends
    settings.py      checks the setting `DHARA`
    variables.py     finds ignored environment variables and settings
    versions.py      checks the installed libraries
    connections.py   checks the reuse of connections, and the size of pools
    declarations.py  checks schedules, subscribers, commands and the options of tasks
    undiscovered.py  finds declarations in modules that workers do not import
    deployment.py    the checks of `check --deploy`
    server.py        checks the database servers
    waiting.py       compares waiting tasks and schedules with the code
    steps.py         compares the steps of sleeping tasks with the code

Each id has a section in docs/reference/checks.md. The functions here import these modules only when Django runs the
checks, which a web server does not do.
"""

from collections.abc import Collection, Iterator
from importlib import import_module
from importlib.util import find_spec

import django
from django.core.checks import CheckMessage, Error, Tags, register


def install() -> None:
    """Register the system checks, and import Django's own task checks, which only the admin would load otherwise."""
    register(check_project, "celery")  # a team that checks only that tag must not miss these
    register(check_databases, Tags.database)
    if _has_tasks_api():
        from django_dhara.tasks import celery_checks

        celery_checks.install()
        register(check_backends)
        register(check_declared)
        register(check_deployment, deploy=True)
        import_module("django.tasks.checks" if django.VERSION >= (6, 0) else "django_tasks.checks")


def check_project(**kwargs: object) -> Iterator[CheckMessage]:
    """Check the settings that all aliases in TASKS share."""
    if not _has_tasks_api():
        yield Error(
            f"Django {django.get_version()} has no django.tasks, and the backport is not installed.",
            hint="Run `pip install 'django-dhara[django52]'`.",
            id="dhara.E002",
        )
        return
    from django_dhara.checks import connections, settings, variables, versions
    from django_dhara.tasks.backends import dhara_backends

    yield from settings.check_dhara_setting()
    yield from versions.check_django_version()
    yield from versions.check_backport()
    if backends := list(dhara_backends()):
        yield from variables.check_variables()
        yield from variables.check_setting_names()
        yield from versions.check_driver()
        yield from settings.check_time_zone()
        yield from connections.check_connections(backends)


def check_backends(**kwargs: object) -> Iterator[CheckMessage]:
    from django_dhara.checks import backends

    return backends.check_backends()


def check_declared(**kwargs: object) -> Iterator[CheckMessage]:
    from django_dhara.checks import declarations

    return declarations.check_declared()


def check_deployment(**kwargs: object) -> list[CheckMessage]:
    from django_dhara.checks import deployment

    return deployment.check_test_backends() + deployment.check_probe_redirects()


def check_databases(databases: Collection[str] | None = None, **kwargs: object) -> Iterator[CheckMessage]:
    if databases and _has_tasks_api():
        from django_dhara.checks import server

        yield from server.check_servers(databases)


def _has_tasks_api() -> bool:
    return django.VERSION >= (6, 0) or find_spec("django_tasks") is not None
