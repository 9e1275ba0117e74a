"""A real worker and both test backends agree on how tasks behave."""

from importlib import import_module
from pkgutil import iter_modules

import pytest

from django_dhara.testing import run_all
from tests.agreement import cases

pytestmark = pytest.mark.thorough


class Site:
    """A project. `runner` is "worker", or "database" or "memory" for `run_all()`."""

    def __init__(self, runner, fixture):
        self.runner, self.fixture = runner, fixture
        self._env = {}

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


def all_cases():
    for _, name, _ in iter_modules(cases.__path__):
        module = import_module(f"{cases.__name__}.{name}")
        for runner in "worker", "database", "memory":
            if runner not in getattr(module, "NOT_WITH", {}):
                yield pytest.param(module, runner, id=f"{name}-{runner}")


@pytest.mark.parametrize(("case", "runner"), list(all_cases()))
def test_each_runner_has_the_documented_behavior(case, runner, settings, request, commits):
    if runner == "memory":
        settings.TASKS = {"default": settings.TASKS["default"] | {"BACKEND": "django_dhara.testing.ManualBackend"}}
    case.check(Site(runner, request.getfixturevalue))
