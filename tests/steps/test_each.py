"""`context.each()` visits each row once, whatever its key, and continues where an earlier run has stopped."""

import json
from datetime import date
from uuid import uuid4

import pytest
from django.contrib.auth.models import Group, Permission
from django.db import connection
from django.db.models import Case, Exists, F, OuterRef, Q, Subquery, When, Window
from django.db.models.functions import RowNumber
from django.db.models.lookups import LessThan
from django.db.models.signals import post_init
from django.test.utils import CaptureQueriesContext

from django_dhara import cancel, revive, task
from django_dhara.errors import Snooze
from django_dhara.models import Step
from django_dhara.run.stops import Stop
from django_dhara.steps.running import each as each_module
from django_dhara.testing import run_all
from tests.app.models import Book, Novel, Parcel, Seat, Shelf
from tests.support.durable_runs import call, claim, enqueue, finish, note, notes, outcome, row, settle, work

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("db")]

KEYS = {
    Book: [-1, 0, 2, 9, 10, 11, 100],
    Novel: [1, 2, 9, 10, 11, 100, 101],
    Parcel: [uuid4() for _ in range(7)],
    Shelf: ["", " ", "a", "A", "b'%s", "ü", "10"],
    Seat: [(date(2026, 1, day), number) for day, number in [(1, 9), (1, 10), (2, 1), (2, 2), (2, 3), (3, 0), (10, 0)]],
}


def books(count=5):
    return [book.pk for book in Book.objects.bulk_create(Book() for _ in range(count))]


@pytest.mark.quick
@pytest.mark.parametrize("atomic", [False, True])
@pytest.mark.parametrize("model", KEYS)
def test_each_row_is_visited_once_in_the_order_of_its_key_despite_failures(model, atomic):
    def visit(instance):
        if len(notes()) in failures:
            raise ValueError(failures.pop(0))
        note(str(instance.pk))()

    for key in reversed(KEYS[model]):
        model(pk=key).save(force_insert=True)
    failures = [1, 3, 6]
    body = lambda context: context.each("all", model.objects, visit, atomic=atomic, batch_size=2)  # noqa: E731
    assert (finish(body), failures) == (7, [])
    order = [field.attname for field in model._meta.pk_fields]
    assert notes() == [str(instance.pk) for instance in model.objects.order_by(*order)]


@pytest.mark.quick
@pytest.mark.parametrize("model", KEYS)
def test_the_function_may_delete_its_row(model):
    for key in KEYS[model]:
        model(pk=key).save(force_insert=True)
    assert finish(lambda context: context.each("all", model.objects, model.delete, batch_size=3)) == 7
    assert not model.objects.exists()


def marks_first(failures):
    """Return a task body whose function takes its row out of the query, and then raises the row's next exception."""

    def visit(book):
        Book.objects.filter(pk=book.pk).update(reads=1)
        if failures.get(book.pk):
            raise failures[book.pk].pop()
        note(str(book.pk))()

    return lambda context: context.each("all", Book.objects.filter(reads=0), visit)


@pytest.mark.parametrize("replay", [False, True])
@pytest.mark.parametrize(
    ("place", "error", "is_put_back"), [(0, ValueError, False), (1, SystemExit, True), (2, ValueError, True)]
)
def test_a_row_that_has_left_the_query_and_fails_is_not_skipped_in_silence(place, error, is_put_back, replay):
    keys = books(3)
    result = enqueue(marks_first({keys[place]: [error()]}), max_attempts=5)
    run_all(include_scheduled=True, replay=replay, raise_errors=False), result.refresh()
    [traceback] = [each.traceback for each in result.errors]
    assert (result.state, f"key {keys[place]}.\nThat row no longer matches" in traceback) == ("DEAD", True)
    Book.objects.filter(pk=keys[place]).update(reads=0 if is_put_back else 1)
    revive(result, from_step="all"), run_all()
    assert notes() == [str(key) for key in keys if is_put_back or key != keys[place]]
    assert result.wait() == len(notes())


def test_cleanup_runs_at_once_if_a_row_that_has_left_the_query_fails():
    def body(context):
        try:
            marks_first({Book.objects.get().pk: [ValueError()]})(context)
        except ValueError:
            with context.cleanup():
                context.step("undo", note("undo"))
            raise

    books(1)
    result = enqueue(body, max_attempts=5)
    work()
    assert (row(result).state, row(result).lease, notes()) == ("DEAD", 1, ["undo"])


@pytest.mark.parametrize("error", [Snooze(0), Book.DoesNotExist()], ids=repr)
def test_a_row_that_has_left_the_query_is_skipped_after_a_snooze_or_if_something_is_gone(error):
    keys = books(2)
    assert (finish(marks_first({keys[0]: [error]})), notes()) == (1, [str(keys[1])])


@pytest.mark.parametrize("batch_size", [1, 2, 4, 500])
def test_a_row_that_a_join_repeats_is_visited_once(batch_size):
    for code in "abc":
        shelf = Shelf.objects.create(code=code)
        Book.objects.bulk_create(Book(shelf=shelf) for _ in range(3))
    shelves, seen = Shelf.objects.filter(books__reads=0), []
    assert finish(lambda context: context.each("all", shelves, seen.append, batch_size=batch_size)) == 3
    assert [shelf.pk for shelf in seen] == ["a", "b", "c"]


@pytest.mark.parametrize("atomic", [False, True])
@pytest.mark.parametrize("model", KEYS)
def test_a_batch_is_passed_as_a_list_and_repeated_if_it_fails(model, atomic):
    def visit(batch):
        sizes.append(len(batch))
        if len(sizes) == 2:
            raise ValueError
        while batch:
            batch.pop().delete()

    for key in KEYS[model]:
        model(pk=key).save(force_insert=True)
    sizes = []
    body = lambda context: context.each("all", model.objects, visit, atomic=atomic, batch_size=3, batches=True)  # noqa: E731
    assert (finish(body), sizes, model.objects.count()) == (7, [3, 3, 3, 1], 0)


def test_a_batch_is_never_empty_and_has_no_row_twice():
    Book.objects.bulk_create(Book(shelf=shelf) for shelf in [Shelf.objects.create(code="a")] * 2)
    shelves, seen = Shelf.objects.filter(books__reads=0), []
    assert finish(lambda context: context.each("all", shelves, seen.append, batch_size=2, batches=True)) == 1
    assert seen == [[Shelf.objects.get()]]


def test_a_failed_batch_is_not_repeated_without_a_row_that_has_left_the_query():
    def visit(batch):
        Book.objects.filter(pk=batch[1].pk).update(reads=1)
        raise ValueError

    keys = books(3)
    result = enqueue(lambda context: context.each("all", Book.objects.filter(reads=0), visit, batches=True))
    work(), result.refresh()
    [error] = result.errors
    assert f"keys {keys[0]} to {keys[2]}.\nOne of those rows no longer matches" in error.traceback


def test_the_step_ends_at_the_key_that_was_the_largest_when_it_began():
    books(3)
    assert finish(lambda context: context.each("all", Book.objects, lambda book: books(1), batch_size=1)) == 3


@pytest.mark.parametrize("count", [0, 3])
def test_a_finished_step_is_one_row_and_returns_its_count_without_reading_the_table(count):
    def body(context):
        done = context.each("all", Book.objects, lambda book: note("read")(), batch_size=1)
        if context.lease == 1:
            books(1)
            raise ValueError("try again")
        return done

    books(count)
    assert (finish(body), len(notes()), Step.objects.count()) == (count, count, 1)


@pytest.mark.parametrize("atomic", [False, True])
@pytest.mark.parametrize("reason", ["cancel", "shutdown", "timeout"])
def test_the_step_stops_between_rows_and_continues_later(reason, atomic):
    def visit(book):
        note(str(book.pk))()
        if len(notes()) == 2:
            run.stop_reasons |= {Stop.CANCELED} if reason == "cancel" and cancel(result) == "requested" else set()
            run.stop_reasons |= {Stop.DRAINING} if reason == "shutdown" else set()
            run.started -= 76 * (reason == "timeout")

    keys, batch_size = books(), 2 if reason == "timeout" else 500
    body = lambda context: context.each("all", Book.objects, visit, atomic=atomic, batch_size=batch_size)  # noqa: E731
    result = enqueue(body, timeout=100)
    run = claim()
    settle(call(run))
    assert (len(notes()), outcome(result)) == (2, "CANCELED" if reason == "cancel" else "PENDING")
    assert reason == "cancel" or (row(result).failures, row(result).snoozed) == (0, 1)
    revive(result), work()
    assert (outcome(result), notes()) == (5, [*map(str, keys)])


def reports_of(body):
    enqueue(body)
    return [tuple(json.loads(text).values()) for text in work()[0].reporter.reports]


def test_progress_is_reported_after_each_batch():
    books()
    assert reports_of(lambda context: context.each("all", Book.objects, id, batch_size=2)) == [(2, 5), (4, 5), (5, 5)]


def test_a_slow_batch_is_cut_short_and_a_huge_table_has_no_total(monkeypatch):
    monkeypatch.setattr(each_module, "PAGE_SECONDS", -1)
    monkeypatch.setattr(each_module, "MAX_COUNTED", 2)
    books(3)
    assert reports_of(lambda context: context.each("all", Book.objects, id)) == [(1, None), (2, None), (3, 3)]


@pytest.mark.django_db(transaction=True)  # a test's transaction would allow the lock anywhere
def test_rows_can_be_locked_and_prefetched():
    for code in "abcd":
        Book.objects.create(shelf=Shelf.objects.create(code=code))
    shelves, counts = Shelf.objects.select_for_update().prefetch_related("books"), []
    with CaptureQueriesContext(connection) as queries:
        finish(lambda c: c.each("all", shelves, lambda s: counts.append(len(s.books.all())), atomic=True, batch_size=3))
    texts = [query["sql"] for query in queries]
    assert counts == [1] * 4
    assert sum('FROM "app_book"' in text for text in texts) == 2
    assert sum('FROM "app_shelf"' in text and text.endswith("FOR UPDATE") for text in texts) == 2


def test_the_step_creates_no_incomplete_instances_and_ignores_their_truth(monkeypatch):
    def remember_shelf(instance, **kwargs):
        assert instance.shelf_id == "a"

    Book.objects.create(shelf=Shelf.objects.create(code="a"))
    monkeypatch.setattr(Book, "__bool__", lambda self: False, raising=False)
    post_init.connect(remember_shelf, Book)
    try:
        assert finish(lambda context: context.each("all", Book.objects, id), max_attempts=1) == 1
    finally:
        post_init.disconnect(remember_shelf, Book)


@pytest.mark.parametrize(
    "rows",
    [
        Book.objects.order_by("pk"),
        Book.objects.only("reads").order_by("id"),
        Novel.objects.order_by("id"),
        Seat.objects.order_by("day", "number"),
        Book.objects.distinct(),
        Book.objects.none(),
    ],
    ids=["pk", "id", "inherited", "composite", "distinct", "none"],
)
def test_querysets_that_are_accepted(rows):
    assert finish(lambda context: context.each("all", rows, id)) == 0


@task(takes_context=True, max_attempts=1)
def read_books(context, first: int, unreadable: int):
    rows = Book.objects.filter(pk__range=(first, first + 2))
    return context.each("all", rows, lambda book: 1 / (book.pk - unreadable))


@pytest.mark.parametrize("changes_rows", [False, True])
def test_a_correction_cannot_apply_the_position_to_other_rows(changes_rows):
    Book.objects.bulk_create(Book(pk=key) for key in range(1, 7))
    result = read_books.enqueue(1, 2)
    work(), revive(result, arguments={"first": 4} if changes_rows else {"unreadable": 0}), work()
    if changes_rows:
        assert "The query of 'all' has changed" in outcome(result)
        revive(result, arguments={"first": 1, "unreadable": 0}), work()
    assert outcome(result) == 3


@task(takes_context=True, max_attempts=1)
def share_books(context, first: int, readers: int):
    count = context.each("all", Book.objects.filter(pk__gte=first), id)
    return context.step("share", lambda: count / readers)


@pytest.mark.parametrize("changes_rows", [False, True])
def test_a_correction_that_changes_the_rows_of_a_finished_step_must_be_confirmed(changes_rows):
    Book.objects.bulk_create(Book(pk=key) for key in range(1, 7))
    result = share_books.enqueue(5, 0)
    work(), revive(result, arguments={"first": 1 if changes_rows else 5, "readers": 1}), work()
    if changes_rows:
        assert "The query of 'all' has changed" in outcome(result)
        revive(result, arguments={}), work()
    assert outcome(result) == 2


@pytest.mark.parametrize("batch_size", [1, 2, 500])
@pytest.mark.parametrize("annotation", ["permissions__codename", "name"])
def test_rows_with_one_key_and_different_annotations_are_refused(annotation, batch_size):
    Group.objects.create(name="empty")
    Group.objects.create(name="staff").permissions.set(Permission.objects.all()[:2])
    rows = Group.objects.alias(join=F("permissions__codename")).filter(Q(join__gt="") | Q(name="empty"))
    answer = finish(lambda context: context.each("all", rows.annotate(x=F(annotation)), id, batch_size=batch_size))
    assert answer == 2 if annotation == "name" else "has several rows with the key" in answer


IN_SLICE = {
    "queryset": lambda top: Q(pk__in=top),
    "Subquery": lambda top: Q(pk__in=Subquery(top)),
    "nested": lambda top: Q(pk__in=Book.objects.filter(pk__in=top).values("pk")),
    "negated twice": lambda top: ~Q(Q(pk=0) | ~Q(pk__in=top)),
    "excluded twice": lambda top: ~Q(pk__in=Book.objects.exclude(pk__in=top).values("pk")),
    "union": lambda top: Q(pk__in=top.union(Book.objects.filter(pk=0).values("pk"))),
    "Exists": lambda top: Exists(Book.objects.filter(pk=OuterRef("pk"), pk__in=top)),
}


@pytest.mark.parametrize("form", IN_SLICE)
@pytest.mark.parametrize("is_refilled", [False, True])
def test_a_sliced_subquery_cannot_bring_in_more_rows(form, is_refilled):
    Book.objects.bulk_create(Book(pk=key) for key in range(1, 9))
    order = Case(When(pk__in=[1, 2, 8], then=0), default=1)
    rows = Book.objects.filter(IN_SLICE[form](Book.objects.order_by(order, "pk").values("pk")[:3]))
    answer = finish(lambda context: context.each("all", rows, Book.delete if is_refilled else id, batch_size=2))
    assert "has a sliced subquery, and more rows match" in answer if is_refilled else answer == 3
    assert Book.objects.filter(pk__gt=2).count() == 6


@pytest.mark.parametrize(
    "condition", ["excluded slice", "difference", "Exists", "whole subquery", "single value", "list"]
)
def test_other_subqueries_let_rows_appear_ahead_of_the_position(condition):
    Book.objects.bulk_create(Book(pk=key) for key in (1, 2, 3, 9))
    keys = Book.objects.order_by("pk").values("pk")
    rows = {
        "excluded slice": Book.objects.exclude(pk__in=keys[:1]),
        "difference": Book.objects.filter(pk__in=keys.difference(keys[:1])),
        "Exists": Book.objects.filter(Exists(keys.filter(pk__lt=OuterRef("pk")))),
        "whole subquery": Book.objects.filter(pk__in=keys.filter(pk__gt=1)),
        "single value": Book.objects.filter(pk__gt=Subquery(keys[:1])),
        "list": Book.objects.filter(pk__in=[2, 3, 5, 9]),
    }[condition]
    assert finish(lambda context: context.each("all", rows, lambda _: Book(pk=5).save(), batch_size=1)) == 4


async def coroutine(book):
    pass


PLACE = Window(RowNumber(), order_by="pk")
MISTAKES = {
    "values": ({"queryset": Book.objects.values("id")}, "needs a queryset of model instances"),
    "list": ({"queryset": [1]}, "needs a queryset of model instances"),
    "slice": ({"queryset": Book.objects.all()[:3]}, "cannot be sliced"),
    "order": ({"queryset": Book.objects.order_by("-pk")}, "ordered in another way"),
    "reverse": ({"queryset": Book.objects.order_by("pk").reverse()}, "ordered in another way"),
    "union": ({"queryset": Book.objects.union(Book.objects.all())}, "combined"),
    "window": ({"queryset": Book.objects.annotate(place=PLACE)}, "window function"),
    "window in a filter": ({"queryset": Book.objects.filter(LessThan(PLACE, 3))}, "window function"),
    "window in an alias": ({"queryset": Book.objects.alias(place=PLACE + 1).filter(place=2)}, "window function"),
    "lock": ({"queryset": Book.objects.select_for_update()}, "needs atomic=True"),
    "database": ({"queryset": Book.objects.using("other"), "atomic": True}, "in the database 'other'"),
    "batch_size": ({"batch_size": 0}, "not 0"),
    "async": ({"function": coroutine}, "await context.aeach"),
}


@pytest.mark.parametrize("name", MISTAKES)
def test_a_mistake_is_explained(name):
    arguments, message = MISTAKES[name]
    books(1)
    error = finish(lambda context: context.each("all", **{"queryset": Book.objects, "function": id, **arguments}))
    assert "StepError" in error
    assert message in error


def test_a_generator_function_is_refused_instead_of_skipping_every_row():
    def visit(book):
        yield book

    Book.objects.create()
    assert "returns a generator" in finish(lambda context: context.each("books", Book.objects.all(), visit))


@pytest.mark.parametrize("lazily", [map, filter])
def test_other_lazy_work_is_refused_too(lazily):
    Book.objects.create()
    answer = finish(lambda context: context.each("books", Book.objects.all(), lambda book: lazily(id, [book])))
    assert "which nothing would run" in answer
