"""The pages for contributors are short, and name only what exists."""

import re
import tomllib

import pytest

from example_project.localdb.place import PROJECT
from tests.upgrades import versions

CONTRIBUTING = (PROJECT / "CONTRIBUTING.md").read_text(encoding="utf-8")
BOTH = CONTRIBUTING + (PROJECT / "MAINTAINING.md").read_text(encoding="utf-8")
SETTINGS = tomllib.loads((PROJECT / "pyproject.toml").read_text(encoding="utf-8"))


def test_contributing_has_at_most_1600_words():
    assert len(CONTRIBUTING.split()) <= 1600


def test_every_path_exists():
    paths = set(re.findall(r"(?<=[` ])(?!build/|\.venv/)[\w.]+/[\w./-]*(?=[`\s])", BOTH))
    assert len(paths) > 40
    tops = "", "django_dhara", "django_dhara/templates/admin/dhara"
    assert {path for path in paths if not any((PROJECT / top / path).exists() for top in tops)} == set()


def test_every_dependency_group_exists():
    assert set(re.findall(r"--group ([\w-]+)", BOTH)) <= set(SETTINGS["dependency-groups"])


@pytest.mark.parametrize("marker", SETTINGS["tool"]["pytest"]["ini_options"]["markers"])
def test_every_marker_is_in_a_table(marker):
    name = re.match(r"\w+", marker)[0]
    assert re.search(rf"^\| [^|]*`{name}`", CONTRIBUTING, re.MULTILINE)


def test_every_fixture_exists():
    source = "".join(
        path.read_text("utf-8") for path in [PROJECT / "tests/conftest.py", *PROJECT.glob("tests/support/**/*.py")]
    )
    named = set(re.findall(r"fixture `(\w+)`", BOTH))
    assert named
    assert named <= set(re.findall(r"@pytest.fixture.*\ndef (\w+)", source))


def test_the_table_formats_are_those_of_the_upgrade_tests():
    commits = re.findall(r"^\| \d+ \|.*commit (\w+) \|", CONTRIBUTING, re.MULTILINE)
    assert [commit[:7] for commit in commits] == [commit[:7] for commit in versions.FORMATS]
    assert f"The previous release is {versions.previous()[:8]}." in CONTRIBUTING
