"""A stored exception comes back with its class, its message and its attributes, or says what it lacks."""

import json
import subprocess
from dataclasses import dataclass
from decimal import Decimal
from urllib.error import URLError

import pytest
from django.contrib.auth.models import User
from django.core.exceptions import ValidationError
from django.utils.translation import gettext_lazy

from django_dhara.errors import Retry
from django_dhara.steps import failures
from tests.app.typed import Color, Invoice


class Missing(Exception):
    pass


class Slotted(Exception):
    __slots__ = ("code", "empty")

    def __init__(self, *, code):
        self.code = code


@dataclass(frozen=True)
class Frozen(Exception):
    amount: Decimal
    details: dict


def raised(function, *arguments):
    with pytest.raises(BaseException) as caught:
        function(*arguments)
    return caught.value


def with_attributes(**attributes):
    error = ValueError("no")
    vars(error).update(attributes)
    return error


def copy_of(error):
    def on_missing(name):
        raise Missing(name)

    rebuilder = failures.Rebuilder(on_missing)
    return rebuilder.rebuild(json.loads(json.dumps(failures.describe(error)))), rebuilder.is_exact


EXACT = [
    (KeyError("a"), "args"),
    (raised(open, "/no/such/file"), "filename"),
    (ConnectionResetError(104, "reset"), "errno"),
    (raised(json.loads, "{"), "pos"),
    (subprocess.CalledProcessError(2, ["ls"]), "returncode"),
    (User.DoesNotExist("none"), "args"),
    (SystemExit(3), "code"),
    (Retry(5), "delay"),
    (Slotted(code=None), "code"),
    (Frozen(Decimal("1.50"), {1: (Color.RED,)}), "details"),
]


@pytest.mark.parametrize(("error", "name"), EXACT, ids=[type(error).__name__ for error, _ in EXACT])
def test_an_exception_comes_back_exactly(error, name):
    copy, is_exact = copy_of(error)
    assert (type(copy), str(copy), getattr(copy, name), is_exact) == (type(error), str(error), getattr(error, name), 1)


def test_exceptions_inside_an_exception_come_back():
    error = ExceptionGroup("two", [URLError(TimeoutError("slow")), KeyError("a")])
    error.__cause__ = OSError(2, "gone")
    copy, is_exact = copy_of(error)
    assert (repr(copy), type(copy.exceptions[0].reason), copy.__cause__.errno) == (repr(error), TimeoutError, 2)
    assert is_exact


def test_a_validation_error_keeps_its_messages():
    error = ValidationError({"age": ValidationError(gettext_lazy("At least %(n)s."), "low", {"n": 18}), "name": "No."})
    copy, _ = copy_of(error)
    assert (copy.message_dict, copy.error_dict["age"][0].code) == (error.message_dict, "low")


def cycle():
    (items := []).append(items)
    return items


@pytest.mark.parametrize(
    "value", [object(), b"bytes", "\0", float("nan"), "x" * 100_000, cycle(), User()], ids=lambda v: type(v).__name__
)
def test_an_attribute_that_cannot_be_stored_refuses_to_be_read(value):
    copy, is_exact = copy_of(with_attributes(code=7, odd=value))
    for error in (copy, copy_of(copy)[0]):
        assert (isinstance(error, ValueError), type(error).__name__, str(error), error.code) == (
            1,
            "ValueError",
            "no",
            7,
        )
        with pytest.raises(Missing, match="odd"):
            hasattr(error, "odd")
    assert not is_exact


def test_a_class_that_its_module_does_not_contain_is_found_by_its_name():
    class Generated(KeyError):
        pass

    assert isinstance(copy_of(Generated())[0], Generated)


def test_a_class_that_cannot_be_created_is_replaced_by_its_base():
    error = raised(lambda: Invoice(due="never"))
    copy, is_exact = copy_of(error)
    assert (isinstance(copy, ValueError), str(copy), is_exact) == (True, str(error), False)


@pytest.mark.parametrize("path", ["this:Error", "subprocess:Popen", "os:system"])
def test_a_row_cannot_import_a_module_or_call_anything(path, capsys):
    stored = {"classes": [path, "builtins:Exception"], "message": "", "attributes": {}}
    error = failures.Rebuilder(pytest.fail).rebuild(stored)
    assert (type(error).__base__, capsys.readouterr().out) == (Exception, "")
