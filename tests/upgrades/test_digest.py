"""The digest of a migration ignores formatting, but changes with anything that the migration does differently."""

import ast

import pytest

from django_dhara.management import migration_digest
from django_dhara.management.migration_digest import digest as digest_of
from example_project.localdb.place import PROJECT

pytestmark = pytest.mark.oldest

SOURCE = '''
# Written by hand.
import os
from django.db import migrations, models

def fill(apps, schema_editor):
    """Give every bed a name."""
    for number in range(3):
        apps.get_model("garden", "Bed").objects.create(name=f"bed {number}", size=1.5)

class Migration(migrations.Migration):
    initial = True
    dependencies = [("shop", "0001_initial")]
    operations = [
        migrations.RunPython(fill),
        migrations.RunSQL("SELECT 1" " + 1", reverse_sql=None),
    ]
'''
#: The digest of SOURCE. It must be the same on every Python version, because stored digests outlive upgrades.
PINNED = "1:bcc5ef14f2fa8bb3840981ee29f2884ed77125deccf4e1c498eef6ea46206397"

FORMS = {
    "comments": ("# Written by hand.", "# By somebody else.\n\n"),
    "docstring": ('"""Give every bed a name."""', '"""Named beds."""'),
    "no docstring": ('    """Give every bed a name."""\n', ""),
    "quotes": ('"garden", "Bed"', "'garden', 'Bed'"),
    "line breaks": ("migrations.RunPython(fill),", "migrations.RunPython(\n            fill,\n        ),"),
    "parentheses": ("range(3)", "range((3))"),
    "joined strings": ('"SELECT 1" " + 1"', '"SELECT 1 + 1"'),
    "numbers": ("size=1.5", "size=1.50"),
    "order of imports": ("import os\nfrom django.db import migrations, models\n", None),
    "indentation": ("\n        migrations.RunSQL", "\n            migrations.RunSQL"),
    "dependencies, after a squash": ('"0001_initial")]', '"0001_squashed_0009")]'),
    "replaces": ("initial = True", "initial = True\n    replaces = [('garden', '0001_initial')]"),
    "annotated replaces": ("initial = True", "initial = True\n    replaces: list = []"),
    "pass": ("initial = True", "initial = True\n    pass"),
}
CHANGES = {
    "SQL": ("SELECT 1", "SELECT 2"),
    "a number": ("range(3)", "range(4)"),
    "the type of a number": ("range(3)", "range(3.0)"),
    "a name": ("size=1.5", "length=1.5"),
    "an argument": ("reverse_sql=None", "reverse_sql=''"),
    "order of operations": (
        "migrations.RunPython(fill),\n        migrations.RunSQL(",
        "migrations.RunSQL('SELECT 1 + 1'),\n        migrations.RunPython(",
    ),
    "one operation less": ("        migrations.RunPython(fill),\n", ""),
    "an f-string": ('f"bed {number}"', 'f"bed {number!r}"'),
    "no longer an f-string": ('f"bed {number}"', '"bed {number}"'),
    "where a name comes from": ("from django.db import migrations", "from garden.db import migrations"),
    "the body of a function": ("for number in range(3):", "for number in range(3) and ():"),
    "atomic": ("initial = True", "initial = True\n    atomic = False"),
}


def changed(old, new):
    assert old in SOURCE
    if new is None:
        new = "from django.db import models\nfrom django.db import migrations\nimport os\n"
    return SOURCE.replace(old, new)


@pytest.mark.parametrize("form", FORMS)
def test_reformatting_keeps_the_digest(form):
    source = changed(*FORMS[form])
    ast.parse(source)
    assert source != SOURCE
    assert digest_of(source) == digest_of(SOURCE)


@pytest.mark.parametrize("change", CHANGES)
def test_a_code_change_changes_the_digest(change):
    assert digest_of(changed(*CHANGES[change])) != digest_of(SOURCE)


def test_unparsing_the_ast_keeps_the_digest():
    """`ast.unparse` is the most thorough formatter there is: it replaces all layout, comments and quotes."""
    assert digest_of(ast.unparse(ast.parse(SOURCE))) == digest_of(SOURCE)
    for path in (PROJECT / "django_dhara/migrations").glob("0*.py"):
        source = path.read_text(encoding="utf-8")
        assert digest_of(ast.unparse(ast.parse(source))) == digest_of(source)


def test_the_digest_is_the_same_on_every_python_version():
    assert digest_of(SOURCE) == PINNED


def test_an_invalid_escape_sequence_raises_no_warning():
    assert digest_of('x = "\\d"') == digest_of(r'x = r"\d"')


def test_a_digest_of_another_scheme_is_not_compared():
    assert migration_digest.is_comparable(digest_of(SOURCE))
    assert not migration_digest.is_comparable("0:" + digest_of(SOURCE)[2:])
    assert not migration_digest.is_comparable("")
