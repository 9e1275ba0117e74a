"""Few modules depend on each other, even if imports for types and imports inside functions are counted."""

import tomllib
from pathlib import Path

import grimp

ROOT = Path(__file__).resolve().parents[2]
MAX_MODULES = 15
#: Most modules of the Celery layer take Celery's `Task`. `.ci/celery-imports.toml` has their order.
CELERY = "django_dhara.contrib.celery"


def test_no_circle_of_imports_has_more_than_15_modules():
    graph = grimp.build_graph("django_dhara", cache_dir=None)
    for module in graph.modules - {CELERY, *graph.find_descendants(CELERY)}:
        circle = {module} | (graph.find_upstream_modules(module) & graph.find_downstream_modules(module))
        assert len(circle) <= MAX_MODULES, sorted(circle)


def test_the_import_contracts_have_no_exceptions():
    contracts = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["tool"]["importlinter"]["contracts"]
    assert [each["name"] for each in contracts if {"ignore_imports", "ignored_imports"} & each.keys()] == []
