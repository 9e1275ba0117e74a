"""Arguments and results arrive with the types that they had when they left."""

import builtins
import enum
import json
import sys
from collections import OrderedDict, deque
from dataclasses import InitVar, dataclass, field
from datetime import date, datetime, timedelta
from decimal import Decimal
from itertools import count
from types import SimpleNamespace
from typing import Annotated, Generic, Literal, NewType, Optional, TypedDict, TypeVar
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import pydantic
import pytest
from django.contrib import auth
from django.contrib.auth.base_user import AbstractBaseUser
from django.contrib.auth.models import AnonymousUser, User
from django.db import OperationalError, connection
from django.db.models.signals import post_init
from django.utils.functional import SimpleLazyObject

from django_dhara.encoding import calls, payload
from django_dhara.encoding.annotations import annotations_of
from django_dhara.errors import (
    InstanceMissing,
    NoFreeConnection,
    PayloadError,
    PayloadTooLarge,
    PayloadTypeError,
    SoftTimeout,
)
from django_dhara.run.cutoff import _STOP_ERRORS
from tests.app.models import Note, Parcel, Seat
from tests.app.typed import Basket, Color, Invoice, Level, Line, Point, Value, echo
from tests.encoding.generated import exactly

pytestmark = pytest.mark.versions

ID = UUID("0193a1b2-0000-7000-8000-000000000001")
BERLIN = ZoneInfo("Europe/Berlin")


def taking(annotation):
    """A stand-in for a task whose only parameter has this annotation."""

    def function(value): ...

    function.__annotations__ = {"value": annotation}
    return SimpleNamespace(func=function, takes_context=False)


def encode(value, annotation=Value, **options):
    return calls.encode_call(taking(annotation), [value], {}, **{"max_bytes": 1_000_000, **options})


def receive(text, annotation=Value):
    stored = payload.read(text)
    return calls.restore_call(taking(annotation), stored.args, stored.kwargs, stored.types, load=True)[0][0]


def round_trip(value, annotation=Value):
    return receive(encode(value, annotation).text, annotation)


@pytest.mark.skipif(sys.version_info < (3, 15), reason="needs Python 3.15 or later")
def test_a_frozendict_is_kept():
    value = builtins.frozendict({"name": Decimal(2), 1: None})
    assert exactly(round_trip({value})) == exactly({value})


@pytest.mark.parametrize(
    ("value", "stored"),
    [
        (ID, str(ID)),
        (date(2026, 5, 1), "2026-05-01"),
        (datetime(2026, 5, 1, 9, tzinfo=BERLIN), "2026-05-01T09:00:00+02:00"),
        (timedelta(days=1, seconds=5), "P1DT00H00M05S"),
        (Decimal("1.50"), "1.50"),
        (Color.RED, "red"),
        (Parcel.Size.LARGE, "L"),
        ({"b", "a"}, ["a", "b"]),
        (Line(Decimal(2)), {"price": "2", "sizes": []}),
    ],
)
def test_values_are_stored_as_plain_json(value, stored):
    assert json.loads(encode(value).text)["args"] == [stored]


def test_the_stored_format_does_not_change():
    """Rows with these notes exist, so every later version has to read them."""
    text = """{"args": [[{"price": "2", "sizes": ["L"]}, {"7": "2026-05-01T09:00:00+02:00"}, [1, "AA=="]]],
        "kwargs": {}, "ended": "This task has typed arguments, which need a newer django_dhara.",
        "types": {"kwargs": {}, "args": [["list",
            ["dataclass", "|Line", {"price": "decimal", "sizes": ["frozenset", ["enum", "Parcel.Size", null]]}],
            ["dict", ["datetime", "Europe/Berlin"], ["json", null]], ["tuple", null, "bytes"]]]}}"""
    value = [Line(Decimal(2), frozenset([Parcel.Size.LARGE])), {7: datetime(2026, 5, 1, 9, tzinfo=BERLIN)}, (1, b"\0")]
    assert exactly(receive(text)) == exactly(value)
    assert encode(value).args == json.loads(text)["args"]


def test_the_format_with_records_and_orders_does_not_change():
    text = """{"args": [[{"x": 1, "color": "red"}, {"a": "NaN", "bb": ["x"]}]], "kwargs": {},
        "ended": "This task has typed arguments, which need a newer django_dhara.",
        "types": {"kwargs": {}, "args": [["classes",
            ["list", ["namedtuple", "Point", {"color": ["enum", "Color", null, 0]}, 1],
                ["OrderedDict", ["dict", {"a": "float", "bb": ["deque", null, 5]}, null, [1, 0]]]],
            [[false, {"\\"red\\"": "RED"}], {"x": "int", "color": "tests.app.typed.Color"}]]]}}"""
    value = [Point(1, Color.RED), OrderedDict(bb=deque("x", 5), a=float("nan"))]
    assert exactly(receive(text)) == exactly(value)
    assert json.loads(encode(value).text) == json.loads(text)


@pytest.mark.parametrize("value", ["2026-05-01", [1, 2], {"1": "a", "id": 2}, 1e16])
def test_json_values_get_no_type_notes_whatever_the_annotation(value):
    before = payload.encode([value], {}, max_bytes=1000)
    assert encode(value, date | Point | tuple[int, ...]) == before
    beside_a_uuid = calls.encode_call(None, [value, ID], {}, max_bytes=1000)
    assert (beside_a_uuid.received[0], beside_a_uuid.types.args) == ([*before.args, ID], [None, "uuid"])


def test_the_note_of_a_long_list_or_dict_does_not_grow_with_it():
    ids = [uuid4() for _ in range(1000)]
    assert encode(ids).types.args == [["list", "uuid"]]
    assert encode(dict.fromkeys(sorted(ids), Decimal(1))).types.args == [["dict", "decimal", "uuid"]]


T = TypeVar("T")


@dataclass
class Box(Generic[T]):
    content: T


class Labels(TypedDict):
    color: "Color"


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        ("Color", Color.RED),
        (Optional["Color"], Color.RED),
        (Annotated[Color, "note"], Color.RED),
        (Literal[Color.RED], Color.RED),
        (NewType("Shade", Color), Color.RED),
        (TypeVar("C", bound=Color), Color.RED),
        (dict[Color, list[Level]], {Color.RED: [Level.LOW]}),
        (Labels, {"color": Color.RED}),
        (Box[Color], Box(Color.RED)),
    ],
)
def test_classes_are_found_in_every_kind_of_annotation(annotation, value):
    assert exactly(round_trip(value, annotation)) == exactly(value)


@pytest.mark.skipif(sys.version_info < (3, 12), reason="needs Python 3.12 or later")
def test_classes_are_found_in_recursive_type_aliases():
    namespace = {"Color": Color}
    exec("type Tree = Color | list[Tree]", namespace)
    assert round_trip([[Color.RED]], namespace["Tree"]) == [[Color.RED]]


@pytest.mark.parametrize(
    ("value", "message"),
    [
        (Color.RED, r"args\[0\]: tests.app.typed.Color is not .* annotate the parameter 'value' .* value.value"),
        ([1, Line(Decimal(1))], r"args\[0\]\[1\]: .*Line is not a JSON type; annotate .* dataclasses.asdict"),
        ({"a": Invoice(due=datetime(2026, 1, 1))}, r"args\[0\].a: .*Invoice .* value.model_dump"),
        (Note(pk=1), "annotate the parameter 'value' with it, or use value.pk"),
        ([ID, object()], r"args\[0\]\[1\]: object is not a JSON type"),
    ],
)
def test_a_class_that_the_annotation_does_not_mention_is_refused_with_the_remedy(value, message):
    with pytest.raises(PayloadTypeError, match=message):
        encode(value, int)


@pytest.mark.parametrize(
    ("value", "annotation", "message"),
    [
        (User(pk=1), Parcel, r"expected \S+Parcel for the parameter 'value', not \S+User;"),
        (Line(Decimal(1)), Parcel | Basket | None, r"expected \S+Parcel or \S+Basket for .* not \S+Line;"),
        ([Color.RED], list[Level], r"\[0\]: expected \S+Level for .* not \S+Color;"),
        (SimpleLazyObject(AnonymousUser), User, r"wraps \S+AnonymousUser is not a JSON type; pass None"),
        (User(pk=1), "sessions.models.Session", "uses 'sessions', which is not defined at run time"),
        (User(pk=1), "auth.Missing", "cannot be evaluated: .* no attribute 'Missing'"),
    ],
    ids=count(),
)
def test_a_value_of_the_wrong_class_is_refused_with_fitting_advice(value, annotation, message):
    with pytest.raises(PayloadTypeError, match=message):
        encode(value, annotation)


def test_a_queryset_is_refused_with_the_advice_to_make_a_list():
    for value in (Note.objects.all(), Note.objects.values_list("pk", flat=True), Note.objects.raw(""), Note.objects):
        with pytest.raises(PayloadTypeError, match=r"; use list\("):
            encode(value, list[int])


def test_the_label_of_a_model_stands_for_the_model(db):
    user, note = User.objects.create(username="ada"), Note.objects.create(text="a")
    assert not hasattr(auth, "User")  # this module's name `auth` hides the app's label
    for annotation in ("auth.User", "auth.user", "'auth.User'", Optional["auth.User"]):
        assert round_trip(user, annotation) == user
    assert round_trip([note], list[Note._meta.label]) == [note]


def test_choices_arrive_as_their_values_unless_the_annotation_mentions_them():
    assert encode([Parcel.Size.SMALL, Level.LOW], list[str | int]) == payload.encode([["S", 1]], {}, max_bytes=99)


def test_an_annotation_that_cannot_be_evaluated_matters_only_if_a_class_is_needed():
    assert round_trip([ID, (1, 2)], "Missing") == [ID, (1, 2)]
    with pytest.raises(PayloadTypeError, match="uses 'Missing', which is not defined at run time; import it"):
        encode(Color.RED, "Level | Missing")
    assert round_trip(Color.RED, "Color | Missing") is Color.RED


@dataclass
class Priced:
    cents: int
    label: str = field(init=False)

    def __post_init__(self):
        self.cents *= 100
        self.label = f"{self.cents} cents"
        self.is_ready = True


@dataclass
class Hashed:
    password: InitVar[str]


def test_a_dataclass_is_initialized_but_its_fields_are_not_changed_twice():
    received = round_trip(Priced(2), Priced)
    assert (received.cents, received.label, received.is_ready) == (200, "200 cents", True)
    with pytest.raises(PayloadTypeError, match="cannot be rebuilt without its InitVar 'password'"):
        encode(Hashed("secret"), Hashed)


class Webhook(pydantic.BaseModel, extra="allow"):
    url: pydantic.HttpUrl
    secret: pydantic.SecretStr | None = None
    tries: Annotated[int, pydantic.AfterValidator(lambda number: number + 1)] = 0


def test_pydantic_models_keep_their_special_types_extra_fields_and_validated_values():
    sent = Webhook(url="https://example.com/a", tries=1, copy_to=ID)
    received = round_trip(sent, Webhook)
    assert (received, received.model_dump(exclude_unset=True)) == (sent, sent.model_dump(exclude_unset=True))
    ids = pydantic.RootModel[list[UUID]]
    assert round_trip(ids([ID]), ids) == ids([ID])
    assert round_trip(Invoice(due=datetime(2026, 1, 1), paymentId=ID)).payment_id == ID


def test_a_pydantic_secret_is_refused_rather_than_stored_as_asterisks():
    with pytest.raises(PayloadTypeError, match=r"args\[0\].secret: pydantic.types.SecretStr is not a JSON type"):
        encode(Webhook(url="https://example.com", secret="hunter2"), Webhook)


@dataclass
class Charge:
    amount: int


@dataclass
class Refund:
    amount: int
    reason: str = "none"


def renamed(text, old, new):
    """The stored call as if the class `new` had had the fields of `old` before a deploy."""
    return text.replace(f'"{old.__qualname__}"', f'"{new.__qualname__}"')


def test_the_only_class_of_an_annotation_is_not_taken_for_another():
    with pytest.raises(PayloadError, match="instance of Charge, which the annotation does not mention"):
        receive(encode(Charge(5), Charge).text, Refund)


def test_one_of_several_classes_is_never_taken_for_another():
    with pytest.raises(PayloadError, match="instance of Refund, which the annotation does not mention"):
        receive(encode(Refund(5), Charge | Refund).text, Charge)
    assert receive(encode(Charge(5), Charge).text, Refund | Charge) == Charge(5)
    with pytest.raises(PayloadTypeError, match="two classes called Color"):
        encode(Color.RED, Color | enum.Enum("Color", "RED"))


def test_a_new_required_field_is_reported():
    Dated = pydantic.create_model("Dated", __base__=Invoice, url=str)  # noqa: N806 - a class
    with pytest.raises(PayloadError, match=r"does not fit the parameter 'value'. Dated.url is missing"):
        receive(renamed(encode(Invoice(due=datetime(2026, 1, 1)), Invoice).text, Invoice, Dated), Dated)


@pytest.mark.parametrize(
    "note",
    [
        ["dataclass", "this.Zen", {}],
        ["model", "auth.user", None],
        ["items", "uuid"],
        ["datetime", "../../etc/passwd"],
        "uuid",
        7,
        [],
    ],
)
def test_a_row_cannot_name_anything_that_the_annotation_does_not_mention(note):
    types = {"args": [note], "kwargs": {}}
    text = json.dumps({"args": ["2026-01-01"], "kwargs": {}, "types": types})
    with pytest.raises(PayloadError, match="does not fit the parameter 'value'"):
        receive(text, Parcel)
    assert "this" not in sys.modules


def test_cycles_and_huge_values_are_refused_quickly():
    basket = Basket([])
    basket.parent = basket
    with pytest.raises(PayloadError, match="nested more than 200 levels"):
        encode(basket)
    huge = [ID]
    for _ in range(60):
        huge = [huge, huge]
    with pytest.raises(PayloadTooLarge):
        encode(huge, max_bytes=10_000)
    with pytest.raises(PayloadError, match=r"args\[0\].extra: found a NUL"):
        encode(Basket([], "\0"))
    with pytest.raises(PayloadError, match="another key is also stored as"):
        encode({ID: 1, str(ID): 2})


@pytest.mark.django_db
class TestModels:
    def test_an_instance_is_stored_as_its_primary_key_and_loaded_fresh(self):
        parcel, seat = Parcel.objects.create(owner="old"), Seat.objects.create(day=date(2026, 5, 1), number=3)
        encoded = encode({"parcel": parcel, "seats": [seat]})
        assert encoded.args == [{"parcel": str(parcel.pk), "seats": [["2026-05-01", 3]]}]
        Parcel.objects.update(owner="new")
        received = receive(encoded.text)
        assert (received, received["parcel"].owner) == ({"parcel": parcel, "seats": [seat]}, "new")

    def test_a_list_is_loaded_in_batches_and_keeps_its_order(self, django_assert_num_queries):
        parcels = Parcel.objects.bulk_create(Parcel() for _ in range(1500))
        with django_assert_num_queries(2):
            assert round_trip(parcels, list[Parcel]) == parcels

    def test_a_deleted_instance_is_named(self):
        text = encode(parcel := Parcel.objects.create()).text
        Parcel.objects.all().delete()
        with pytest.raises(InstanceMissing, match=f"The app.Parcel with the primary key {parcel.pk} no longer exists"):
            receive(text)

    def test_an_unsaved_instance_is_refused_even_if_it_has_a_key(self):
        with pytest.raises(PayloadError, match=r"this app\.Parcel is not in the database.*save it first"):
            encode(Parcel())

    def test_the_user_of_a_request_can_be_passed_for_an_abstract_annotation(self):
        user = User.objects.create(username="ada")
        assert exactly(round_trip(SimpleLazyObject(lambda: user), AbstractBaseUser)) == exactly(user)

    def test_a_model_that_is_imported_only_for_type_checking_is_found_by_name(self):
        assert "Effect" not in globals()
        from tests.app.models import Effect

        assert round_trip([effect := Effect.objects.create()], "list[Effect]") == [effect]

    def test_an_instance_from_another_database_is_loaded_from_there(self):
        parcel = Parcel.objects.create()
        parcel._state.db = "archive"
        stored = encode(parcel)
        [[restored], _] = calls.restore_call(echo, stored.args, {}, stored.types)
        assert (restored, restored._state.db) == (parcel, "archive")

    def test_another_model_is_never_used_instead(self):
        text = encode(Note.objects.create(), Note).text
        with pytest.raises(PayloadError, match=r"instance of app\.memo, which the annotation does not mention"):
            receive(text.replace("app.note", "app.memo"), Note)
        with pytest.raises(PayloadError, match=r"instance of app\.note, which the annotation does not mention"):
            receive(text, User)


@dataclass
class Tagged:
    tags: list[str]

    def __post_init__(self):
        self.tags.append("new")


@dataclass
class Money:
    cents: int
    currency: str = "EUR"
    notes: list[str] = field(default_factory=list)

    def __init__(self, euros):
        self.cents, self.currency, self.notes = euros * 100, "CHF", ["paid"]


@pydantic.dataclasses.dataclass
class Attempt:
    number: Annotated[int, pydantic.AfterValidator(lambda number: number + 1)] = pydantic.Field(alias="no", lt=2)


class Article(pydantic.BaseModel, frozen=True, extra="allow"):
    name: str = pydantic.Field(alias="title")
    title: str = pydantic.Field(alias="heading")
    cls: str = "news"


class Counted(pydantic.BaseModel):
    cents: int
    tags: list[str] = []
    _is_ready: bool = False

    def model_post_init(self, context):
        self.cents *= 100
        self.tags.append("new")
        self._is_ready = True


class Page(pydantic.BaseModel, Generic[T]):
    items: list[T]


@dataclass
class ColorBox(Box[Color]): ...


class Fee(enum.Enum):
    LOW = Charge(1)
    HIGH = Charge(9)


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Tagged, Tagged(["a"])),
        (Money, Money(2)),
        (Attempt, Attempt(no=1)),
        (Article, Article(title="a", heading="b", more=ID)),
        (Counted, Counted(cents=2)),
        (Page[Color], Page[Color](items=[Color.RED])),
        (Page[Color], Page(items=[Color.RED])),
        (ColorBox, ColorBox(Color.RED)),
        (Fee, Fee.HIGH),
    ],
)
def test_classes_with_their_own_constructors_aliases_or_type_variables_arrive_unchanged(annotation, value):
    received = round_trip(value, annotation)
    assert (received, exactly(received)) == (value, exactly(value))


def test_a_pydantic_model_is_restored_in_a_process_that_has_not_resolved_its_forward_references(monkeypatch):
    class Sitemap(pydantic.BaseModel):
        url: "list[Address]"  # noqa: F821

    monkeypatch.setitem(globals(), "Address", pydantic.HttpUrl)
    sent = pydantic.create_model("Sent", url=list[pydantic.HttpUrl])(url=["https://example.com/"])
    assert receive(renamed(encode(sent, type(sent)).text, type(sent), Sitemap), Sitemap).url == sent.url


def test_a_dataclass_with_its_own_constructor_can_gain_only_fields_with_a_default():
    text = encode(Money(2), Money).text
    received = receive(text.replace(',"currency":"CHF","notes":["paid"]', ""), Money)
    assert vars(received) == {"cents": 200, "currency": "EUR", "notes": []}
    with pytest.raises(PayloadError, match=r"Money\.cents is missing"):
        receive(text.replace('"cents":200,', ""), Money)


def test_pydantic_classes_can_gain_fields_with_a_default():
    @pydantic.dataclasses.dataclass
    class Tip:
        amount: int
        notes: list[str] = pydantic.Field(default_factory=list)

    class Longer(Counted):
        copy_of_cents: int = pydantic.Field(default_factory=lambda values: values["cents"])

    assert receive(renamed(encode(Charge(5), Charge).text, Charge, Tip), Tip) == Tip(5)
    assert receive(renamed(encode(Counted(cents=2), Counted).text, Counted, Longer), Longer).copy_of_cents == 200


def test_an_extra_value_does_not_replace_the_pydantic_field_of_the_same_name():
    with pytest.raises(PayloadError, match="has both a field and an extra value called 'name'"):
        encode(Article(title="a", heading="b", name="c"), Article)


@pytest.mark.skipif(sys.version_info < (3, 12), reason="needs Python 3.12 or later")
def test_classes_are_found_in_the_type_parameters_of_a_function():
    namespace = {"Color": Color}
    exec("def paint[C: Color](color: 'C'): ...", namespace)
    paint = SimpleNamespace(func=namespace["paint"], takes_context=False)
    assert calls.encode_call(paint, [Color.RED], {}, max_bytes=999).types.args[0][1][:2] == ["enum", "Color"]


def test_the_annotations_of_a_recursive_class_are_evaluated_once():
    parent = annotations_of(taking(Basket))[0].of_field(Basket, "parent").of_field(Basket, "parent")
    assert parent.of_field(Basket, "parent") is parent


@pytest.mark.django_db
def test_a_model_that_reads_its_fields_when_it_is_created_is_loaded_with_one_query(django_assert_num_queries):
    def remember(instance, **kwargs):
        instance.original = instance.task, instance.worker

    from tests.app.models import Effect  # another test needs it to be missing from the globals

    effects = [Effect.objects.create(), Effect.objects.create()]
    post_init.connect(remember, sender=Effect)
    try:
        with django_assert_num_queries(1):
            assert round_trip(effects, list[Effect]) == effects
    finally:
        post_init.disconnect(remember, sender=Effect)


def test_an_enum_member_that_is_too_large_is_not_stored_by_name_instead():
    texts = enum.Enum("Texts", {"LONG": "a" * 1000})
    with pytest.raises(PayloadTooLarge):
        encode(texts.LONG, texts, max_bytes=500)


def test_a_datetime_keeps_its_instant_if_the_rules_of_its_zone_have_changed():
    text = encode(datetime(2026, 5, 1, 9, tzinfo=BERLIN)).text.replace("+02:00", "+01:00")
    assert exactly(receive(text)) == exactly(datetime(2026, 5, 1, 10, tzinfo=BERLIN))


@pytest.mark.django_db
class TestLoading:
    def test_a_deleted_instance_is_refused(self):
        (parcel := Parcel.objects.create()).delete()
        with pytest.raises(PayloadError, match="is not in the database"):
            encode(parcel)

    def test_a_row_that_the_default_manager_hides_is_loaded(self, monkeypatch):
        parcel = Parcel.objects.create()
        monkeypatch.setattr(Parcel._meta, "default_manager", Parcel.objects.none())
        assert round_trip(parcel) == parcel

    def test_an_instance_is_not_loaded_from_a_replica(self, settings):
        parcel = Parcel.objects.create()
        settings.DATABASE_ROUTERS = [SimpleNamespace(db_for_read=lambda model, **hints: "replica")]
        assert round_trip(parcel)._state.db == "default"

    def test_a_removed_model_of_a_union_is_not_taken_for_the_remaining_one(self):
        text = encode(Note.objects.create(), Note | User).text.replace("app.note", "app.memo")
        with pytest.raises(PayloadError, match=r"instance of app\.memo"):
            receive(text, Note)

    @pytest.mark.parametrize("error", [OperationalError, NoFreeConnection, SoftTimeout, *_STOP_ERRORS])
    def test_a_failed_query_is_not_reported_as_a_value_that_does_not_fit(self, error):
        def fail(*args):
            raise error

        text = encode(Parcel.objects.create()).text
        with connection.execute_wrapper(fail), pytest.raises(error):
            receive(text)
