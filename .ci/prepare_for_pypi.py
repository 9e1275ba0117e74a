"""Adds the repository's address to README.md and pyproject.toml in the current folder, before a release is built.

PyPI shows the README without the files around it, so its relative links would be broken there. The source names no
address, because only the workflow that publishes it knows where the repository is. Do not commit the result.
"""

from __future__ import annotations

import argparse
import json
import re
from pathlib import Path
from urllib.parse import quote

README, PYPROJECT = Path("README.md"), Path("pyproject.toml")
#: The path in a link or an image, unless the target has a scheme or is only an anchor.
RELATIVE_PATH = re.compile(r"(?<=\]\()(?!\w+:)[^)#\s]+")
IMAGES = (".png", ".svg", ".jpg", ".gif")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("repository", help="the address of the repository on GitHub, starting with https://")
    parser.add_argument("tag", help="the tag of the release, such as v1.1.0")
    given = parser.parse_args()
    repository, project = given.repository.rstrip("/"), PYPROJECT.read_text(encoding="utf-8")
    if not re.fullmatch(r"https://[^/\s]+/[^/\s]+/[^/\s]+", repository):
        parser.error(f"{given.repository!r} is not the address of a repository. Use https://HOST/OWNER/NAME.")
    if "[project.urls]" in project:
        parser.error(f"{PYPROJECT} already has project URLs. Run this in a fresh checkout.")
    try:
        readme, urls = readme_for_pypi(repository, given.tag), project_urls(repository, given.tag)
    except FileNotFoundError as error:
        parser.error(f"A link leads to {error}, which does not exist. Correct the link.")
    README.write_text(readme, encoding="utf-8")
    PYPROJECT.write_text(f"{project}\n{urls}", encoding="utf-8")


def readme_for_pypi(repository: str, tag: str) -> str:
    """The README with absolute links, and with commands that install the published package."""
    text = RELATIVE_PATH.sub(lambda path: address(repository, tag, path[0]), README.read_text(encoding="utf-8"))
    return text.replace("/path/to/clone", "django-dhara")


def project_urls(repository: str, tag: str) -> str:
    """The table for pyproject.toml, with labels that PyPI recognizes."""
    urls = {
        "Source": repository,
        "Documentation": address(repository, tag, "docs/index.md"),
        "Changelog": address(repository, tag, "CHANGELOG.md"),
        "Issues": f"{repository}/issues",
    }
    return "[project.urls]\n" + "".join(f"{label} = {json.dumps(url)}\n" for label, url in urls.items())


def address(repository: str, tag: str, path: str) -> str:
    """The address of a page, a folder or an image, as it is at the tag."""
    if not Path(path).exists():
        raise FileNotFoundError(path)
    view = "tree" if Path(path).is_dir() else "raw" if path.endswith(IMAGES) else "blob"
    return f"{repository}/{view}/{quote(tag)}/{path}"


if __name__ == "__main__":
    main()
