"""A stored exception comes back with its class, its message and its attributes, or says what it lacks."""

import json
import subprocess
import traceback
from dataclasses import dataclass
from decimal import Decimal
from urllib.error import URLError
from uuid import UUID

import pytest
from django.contrib.auth.models import User
from django.contrib.sessions.models import Session
from django.core.exceptions import ValidationError
from django.utils.translation import gettext_lazy

from django_dhara.encoding import exceptions
from django_dhara.errors import Retry
from tests.app.models import Book, Parcel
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

    copy = exceptions.Rebuilder(on_missing).rebuild(
        json.loads(json.dumps(exceptions.describe(error, max_bytes=20_000)))
    )
    return copy, exceptions.is_exact(copy)


EXACT = [
    (KeyError("a"), "args"),
    (raised(open, "/no/such/file"), "filename"),
    (ConnectionResetError(104, "reset"), "errno"),
    (raised(json.loads, "{"), "pos"),
    (subprocess.CalledProcessError(2, ["ls"], stderr=b"\xff\0"), "stderr"),
    (raised(b"\xff".decode), "object"),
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
    error.__cause__, error.__context__ = OSError(2, "gone"), KeyError("b")
    copy, is_exact = copy_of(error)
    assert (repr(copy), type(copy.exceptions[0].reason), copy.__cause__.errno) == (repr(error), TimeoutError, 2)
    assert (is_exact, copy.__context__.args) == (True, ("b",))


def test_a_validation_error_keeps_its_messages():
    error = ValidationError({"age": ValidationError(gettext_lazy("At least %(n)s."), "low", {"n": 18}), "name": "No."})
    copy, _ = copy_of(error)
    assert (copy.message_dict, copy.error_dict["age"][0].code) == (error.message_dict, "low")


class Response:
    def __init__(self):
        self.status_code, self.text = 404, "secret"


USES = [bool, str, len, list, hash, lambda v: v == 1, lambda v: v.text, lambda v: v[0], lambda v: isinstance(v, int)]


@pytest.mark.parametrize(
    "value", [Response(), {"a"}, "x" * 100_000, {object(): 1}, User()], ids=lambda value: type(value).__name__
)
def test_an_attribute_that_cannot_be_stored_refuses_to_be_used(value):
    copy, _ = copy_of(with_attributes(code=7, odd=value))
    for error in (copy, copy_of(copy)[0]):
        assert (type(error), str(error), error.code, repr(error.odd)) == (ValueError, "no", 7, "<not stored>")
        for use in USES:
            with pytest.raises(Missing, match="odd"):
                use(error.odd)


def test_of_another_object_only_the_numbers_are_stored():
    error = with_attributes(response=Response())
    assert copy_of(error)[0].response.status_code == 404
    assert "secret" not in json.dumps(exceptions.describe(error, max_bytes=20_000))


@pytest.mark.parametrize(("model", "key"), [(User, 7), (Book, None), (Parcel, UUID(int=7)), (Session, "abc")])
def test_of_a_model_instance_the_key_is_stored_and_the_row_is_not_loaded_again(model, key):
    instance = model(pk=key)
    instance.note = "secret"
    error = with_attributes(row=instance)
    copy = copy_of(error)[0].row
    assert (copy.pk, getattr(copy, model._meta.pk.attname)) == (key, key)
    assert "secret" not in json.dumps(exceptions.describe(error, max_bytes=20_000))
    with pytest.raises(Missing, match="row"):
        copy.save()


def test_a_list_that_contains_itself_is_cut_off():
    (items := [1]).append(items)
    assert copy_of(with_attributes(items=items))[0].items[1][1][0] == 1


def test_a_message_that_needs_a_missing_value_is_kept():
    error = ValueError(Response())
    assert (str(copy_of(error)[0]), copy_of(error)[1]) == (str(error), False)


def test_an_attribute_error_can_be_logged():
    copy, _ = copy_of(raised(getattr, Response(), "txt"))
    assert "no attribute 'txt'" in traceback.format_exception(copy)[-1]


def test_a_class_that_its_module_does_not_contain_is_found_by_its_name():
    classes = [type("Generated", (KeyError,), {}) for _ in range(2)]
    assert all(isinstance(copy_of(classes[0]())[0], cls) for cls in classes)


def test_the_search_for_a_class_does_not_run_unrelated_metaclasses():
    calls = []

    class Watching(type):
        def __getattribute__(cls, name):
            calls.append(name)
            return super().__getattribute__(name)

    unrelated, generated = Watching("Unrelated", (Exception,), {}), type("Generated", (KeyError,), {})
    calls.clear()
    assert (isinstance(copy_of(generated())[0], generated), calls) == (True, [])
    assert unrelated in Exception.__subclasses__()


def test_a_validation_error_of_pydantic_keeps_its_errors():
    error = raised(lambda: Invoice(due="never"))
    copy, is_exact = copy_of(error)
    assert (type(copy), str(copy), copy.errors(), is_exact) == (type(error), str(error), error.errors(), True)


@pytest.mark.parametrize(("path", "is_lost"), [("json:Renamed", True), ("not_imported.errors:Error", False)])
def test_a_class_is_lost_only_if_a_handler_could_name_it(path, is_lost):
    stored = exceptions.describe(KeyError(), max_bytes=100)
    stored["classes"].insert(0, path)
    assert exceptions.is_lost(stored, exceptions.Rebuilder(pytest.fail).rebuild(stored)) is is_lost


@pytest.mark.parametrize("path", ["this:Error", "subprocess:Popen", "os:system"])
def test_a_row_cannot_import_a_module_or_call_anything(path, capsys):
    stored = {"classes": [path, "builtins:Exception"], "message": "", "attributes": {"args": ["tuple", []]}}
    error = exceptions.Rebuilder(pytest.fail).rebuild(stored)
    assert (type(error).__base__, capsys.readouterr().out) == (Exception, "")
