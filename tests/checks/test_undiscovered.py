"""Discovery with `TASK_MODULES`, and the check for declarations in modules that workers do not import."""

import sys
from importlib import import_module

import pytest

from django_dhara import checks
from django_dhara.commands import definition
from django_dhara.conf import project
from django_dhara.events import topics
from django_dhara.tasks import discovery, registry

pytestmark = pytest.mark.versions

SCHEDULE = "from django_dhara import task\n@task(schedule=60)\ndef job(): ...\n"


@pytest.fixture
def install(tmp_path, monkeypatch, settings):
    """Write files, and install the app `mill` as a new process would."""
    for module, name in [(registry, "_tasks"), (topics, "_subscribers"), (definition, "declared")]:
        monkeypatch.setattr(module, name, {})
    for name in ("always_imported", "roots"):
        monkeypatch.setattr(discovery, name, set(getattr(discovery, name)))
    monkeypatch.setattr(registry, "followers", {})
    monkeypatch.setattr(registry, "_discovered", False)
    monkeypatch.setattr(registry, "_import_error", "")

    def install(files, modules=()):
        for name, text in {"mill/__init__.py": "", **files}.items():
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_text(text)
        monkeypatch.syspath_prepend(tmp_path)
        settings.INSTALLED_APPS = ["django_dhara", "mill"]
        settings.DHARA = {"TASK_MODULES": modules}

    yield install
    for name in [name for name in sys.modules if name.partition(".")[0] == "mill"]:
        del sys.modules[name]


def reported():
    return [message.msg.partition(", but")[0] for message in checks.check_declared()]


@pytest.mark.parametrize("modules", [["mill.jobs"], "mill.jobs", ["*.jobs"]])
def test_a_listed_package_is_imported_with_its_submodules_except_tests(install, modules):
    files = {"__init__.py": "", "deep/__init__.py": "", "deep/a.py": SCHEDULE, "tests.py": "1/0", "__main__.py": "1/0"}
    install({f"mill/jobs/{name}": text for name, text in files.items()}, modules)
    assert reported() == []
    assert list(registry.paths()) == ["mill.jobs.deep.a.job"]


def test_workers_import_topics_modules(install):
    install({"mill/topics.py": SCHEDULE})
    assert list(registry.paths()) == ["mill.topics.job"]


def test_a_misspelled_module_is_reported(install):
    install({}, ["mill.jbos"])
    [warning] = checks.check_declared()
    assert (warning.id, "mill.jbos" in warning.msg) == ("dhara.W015", True)


@pytest.mark.parametrize("value", [["mill/jobs"], ["jobs.py"], [".jobs"], ["mill.*"], 7])
def test_the_setting_takes_only_names_of_modules(settings, value):
    settings.DHARA = {"TASK_MODULES": value}
    [problem] = project.find_problems()
    assert problem.message.startswith("must be a list of")


def test_reports_modules_that_nothing_imports_without_importing_them(install):
    install(
        {
            "mill/tasks/__init__.py": "",
            "mill/tasks/nightly.py": SCHEDULE,
            "mill/follow.py": "from django_dhara import on as after\n@after(grind, 'dead')\ndef job(result): ...",
            "mill/listen.py": "import django_dhara\n@django_dhara.on('sold')\nasync def job(): ...",
            "mill/named.py": "import django_dhara as d\n@d.task(name='grind')\ndef job(): ...",
            "chores/__init__.py": "from django_dhara import command\nclear = command('clearsessions')",
        }
    )
    assert reported() == [
        "chores declares a command on line 2",
        "mill.follow declares a subscriber on line 2",
        "mill.listen declares a subscriber on line 2",
        "mill.named declares a task with a name or an alias on line 2",
        "mill.tasks.nightly declares a schedule on line 2",
    ]
    assert "Add 'chores' to DHARA['TASK_MODULES']" in next(iter(checks.check_declared())).hint
    assert "mill.tasks.nightly" not in sys.modules


@pytest.mark.parametrize(
    ("tasks", "is_reported"),
    [
        ("", True),
        ("def later():\n    from mill import jobs", True),
        ("import typing\nif typing.TYPE_CHECKING:\n    import mill.jobs", True),
        ("from . import between", False),
        ("import importlib\nimportlib.import_module('mill.jobs')", False),
    ],
)
def test_a_module_that_a_view_has_imported_counts_only_if_discovery_reaches_it(install, tasks, is_reported):
    install({"mill/tasks.py": tasks, "mill/between.py": "from .jobs import *", "mill/jobs.py": SCHEDULE})
    import_module("mill.between")
    assert reported() == ["mill.jobs declares a schedule on line 2"] * is_reported


@pytest.mark.parametrize("source", [SCHEDULE, "from django_dhara import on\nfrom mill.models import job\non('a')(job)"])
def test_a_module_that_the_setup_imports_is_not_reported(install, source):
    config = "from django.apps import AppConfig\nclass Mill(AppConfig):\n name = 'mill'\n def ready(self):\n"
    models = "from django_dhara import task\n@task\ndef job(): ..."
    install({"mill/apps.py": config + "  import mill.jobs", "mill/jobs.py": source, "mill/models.py": models})
    assert reported() == []


def test_a_module_that_a_condition_leaves_out_is_not_reported(install):
    tasks = "import os\nif os.environ.get('NIGHTLY_JOBS'):\n    from . import between"
    install({"mill/tasks.py": tasks, "mill/between.py": "from .jobs import *", "mill/jobs.py": SCHEDULE})
    assert reported() == []


def test_ignores_what_only_looks_like_a_declaration(install):
    install(
        {
            "mill/plain.py": "from django_dhara import task\n@task(schedule=())\ndef job(): ...",
            "mill/socket.py": "import django_dhara\nfrom sio import on\n@on('connect')\ndef job(): ...",
            "mill/text.py": f'"""{SCHEDULE}"""',
            "mill/factory.py": "from django_dhara import on\ndef subscribe(job):\n    on('a')(job)",
            "mill/broken.py": SCHEDULE + "(",
            "mill/tests/jobs.py": SCHEDULE,
            "scripts/jobs.py": SCHEDULE,
            **{f"not_installed/{name}.py": SCHEDULE for name in ("__init__", "apps", "tasks")},
            **{f"other_project/{name}.py": SCHEDULE for name in ("__init__", "settings")},
        }
    )
    assert reported() == []
