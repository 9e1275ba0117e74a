"""The README and the metadata get their addresses from the workflow that publishes them."""

import re
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
REPOSITORY = "https://git.example.com/team/dhara"
CHANGED = ("README.md", "pyproject.toml")


@pytest.fixture
def checkout(tmp_path):
    for path in ROOT.iterdir():
        if path.name in CHANGED:
            shutil.copy(path, tmp_path)
        else:
            (tmp_path / path.name).symlink_to(path)
    return tmp_path


def prepare(checkout, repository=REPOSITORY):
    command = [sys.executable, ".ci/prepare_for_pypi.py", repository, "v1.1.0"]
    return subprocess.run(command, cwd=checkout, capture_output=True, text=True)


def links(folder):
    return re.findall(r"\]\(([^)]+)\)", (folder / "README.md").read_text(encoding="utf-8"))


def test_every_link_of_the_readme_leads_to_the_same_file_at_the_tag(checkout):
    assert prepare(checkout, f"{REPOSITORY}/").returncode == 0
    published = dict(zip(links(ROOT), links(checkout), strict=True))
    for link, address in published.items():
        assert address == link if link.startswith("https://") else address.endswith(f"/v1.1.0/{link}")
    assert published["docs/index.md#topics"] == f"{REPOSITORY}/blob/v1.1.0/docs/index.md#topics"
    assert published["docs/images/overview.png"] == f"{REPOSITORY}/raw/v1.1.0/docs/images/overview.png"
    assert published["example_project/shop"] == f"{REPOSITORY}/tree/v1.1.0/example_project/shop"
    assert "pip install django-dhara " in (checkout / "README.md").read_text(encoding="utf-8")


def test_the_metadata_gains_the_project_urls_and_nothing_else(checkout):
    prepare(checkout)
    before, after = (tomllib.loads((each / "pyproject.toml").read_text(encoding="utf-8")) for each in (ROOT, checkout))
    assert after["project"].pop("urls") == {
        "Source": REPOSITORY,
        "Documentation": f"{REPOSITORY}/blob/v1.1.0/docs/index.md",
        "Changelog": f"{REPOSITORY}/blob/v1.1.0/CHANGELOG.md",
        "Issues": f"{REPOSITORY}/issues",
    }
    assert after == before


@pytest.mark.parametrize(
    ("repository", "file", "text", "message"),
    [
        ("/", "README.md", "", "'/' is not the address of a repository"),
        (REPOSITORY, "README.md", "[gone](docs/gone.md)", "docs/gone.md, which does not exist"),
        (REPOSITORY, "pyproject.toml", "[project.urls]", "already has project URLs"),
    ],
)
def test_a_mistake_is_refused_and_changes_nothing(checkout, repository, file, text, message):
    with (checkout / file).open("a", encoding="utf-8") as appended:
        appended.write(text)
    before = [(checkout / name).read_bytes() for name in CHANGED]
    run = prepare(checkout, repository)
    assert (run.returncode, message in run.stderr) == (2, True)
    assert [(checkout / name).read_bytes() for name in CHANGED] == before


def test_the_workflow_adds_the_addresses_before_it_builds():
    workflow = (ROOT / ".github/workflows/publish.yml").read_text(encoding="utf-8")
    step = '.ci/prepare_for_pypi.py "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" "$GITHUB_REF_NAME"'
    assert workflow.index(step) < workflow.index(".ci/package dist")
