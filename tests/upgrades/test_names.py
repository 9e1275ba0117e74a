"""The names in the manual of 1.2, and the paths that stored rows contain, still exist."""

import re
from pkgutil import resolve_name

import pytest

from django_dhara.tasks import registry
from tests.upgrades.versions import SIXTH

pytestmark = pytest.mark.thorough

#: A logger, a command's stored name, and a path that needs django-tenants.
NOT_TRIED = {"django_dhara.redaction", "django_dhara.commands.clearsessions", "django_dhara.contrib.tenants.Tenant"}
#: The changelog has an upgrade step for each of these.
REMOVED = {"django_dhara.enqueue.AliasWarning"}


def test_the_paths_and_imports_in_the_manual_still_work(checkout):
    pages = [checkout(SIXTH) / "README.md", *(checkout(SIXTH) / "docs").rglob("*.md")]
    manual = "\n".join(page.read_text(encoding="utf-8") for page in pages)
    paths = set(re.findall(r"(?<![\w./])django_dhara(?:\.(?![DEIW]\d)\w+)+\b(?!\.yml)", manual))
    for module, names in re.findall(r"from (django_dhara[\w.]*) import ([\w, ]+)", manual):
        paths |= {f"{module}.{name.split()[0]}" for name in names.split(",")}
    assert paths >= REMOVED
    for path in paths - NOT_TRIED - REMOVED:
        resolve_name(path)


def test_the_exceptions_that_rows_name_still_exist(checkout):
    """`TaskError.exception_class` imports the stored path, and so does the replay of a failed step."""
    for module in "errors", "contrib.celery.exceptions":
        source = (checkout(SIXTH) / "django_dhara" / f"{module.replace('.', '/')}.py").read_text(encoding="utf-8")
        for name in re.findall(r"^class ([A-Z]\w+)\(", source, re.MULTILINE):
            assert resolve_name(f"django_dhara.{module}.{name}").__module__ == f"django_dhara.{module}"


@pytest.mark.parametrize(
    "name", ["progress.tasks.close_batch", "mail.tasks.send_email", "mail.tasks.send_error_report"]
)
def test_the_tasks_that_rows_name_still_exist(name):
    assert registry.resolve(f"django_dhara.{name}").module_path == f"django_dhara.{name}"
