"""Each row of the table of defaults does what it says, and the test backends agree with a real worker."""

from importlib import import_module

import pytest
from django_dhara.conf.defaults import ROWS, VERSIONS

from django_dhara.testing import run_all

pytestmark = pytest.mark.thorough


class Site:
    """A project with one set of defaults. `runner` is "worker", or "database" or "memory" for `run_all()`."""

    def __init__(self, version, is_new, runner, fixture):
        self.is_new, self.runner, self.fixture = is_new, runner, fixture
        self._env = {"DHARA_TEST_DEFAULTS": version}

    def configure(self, **options):
        """Set options of the backend, here and in workers. An in-memory backend forgets its tasks."""
        settings = self.fixture("settings")
        settings.TASKS = {"default": settings.TASKS["default"] | {"OPTIONS": options}}
        self._env |= {f"DHARA_{name}": value for name, value in options.items()}

    def start(self, *flags, **env):
        """Start a real worker."""
        return self.fixture("crew").start(*flags, **self._env | env)

    def run(self, *results, **env):
        """Run the tasks that are ready, and then refresh these results. `env` is for the real worker."""
        if self.runner == "worker":
            assert self.fixture("crew").run("dhara_worker", "--burst", **self._env | env).ends() == 0
        else:
            run_all(raise_errors=False)
        for result in results:
            result.refresh()


def cases():
    for row in ROWS:
        name = row.name.lower().replace(" ", "_")
        module = import_module(f"tests.defaults.rows.{name}")
        before = VERSIONS[VERSIONS.index(row.since) - 1]
        for runner in "worker", "database", "memory":
            if runner not in getattr(module, "NOT_WITH", {}):
                for version, is_new in (before, False), (VERSIONS[-1], True):
                    yield pytest.param(module, runner, version, is_new, id=f"{name}-{runner}-{version}")


@pytest.mark.parametrize(("row", "runner", "version", "is_new"), list(cases()))
def test_row(row, runner, version, is_new, settings, request, commits):
    settings.DHARA = {"DEFAULTS": version}
    if runner == "memory":
        settings.TASKS = {"default": settings.TASKS["default"] | {"BACKEND": "django_dhara.testing.ManualBackend"}}
    row.check(Site(version, is_new, runner, request.getfixturevalue))
