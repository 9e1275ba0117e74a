"""The test backends forget their tasks when a TestCase rolls back, and assertions do not pass by mistake."""

from functools import partial

import pytest
from asgiref.sync import sync_to_async
from django.db import transaction
from django.test import TestCase, override_settings

from django_dhara import publish, task
from django_dhara.compat import task_backends
from django_dhara.testing import assert_enqueued, assert_not_enqueued, published, run_all
from tests.app.by_hand import ship
from tests.app.tasks import add, enqueue_another

pytestmark = pytest.mark.versions


@override_settings(TASKS={"default": {"BACKEND": "django_dhara.testing.ManualBackend"}})
class TestEachTestStartsWithTheTasksOfItsClass(TestCase):
    @classmethod
    def setUpTestData(cls):
        add.enqueue(1)

    def check(self):
        publish("test.forgotten")
        with transaction.atomic():
            run_all()
        assert [call.args for call in task_backends["default"].calls] == [[1], ["a"], ["a"]]
        assert published("test.forgotten") == [{}]

    def test_one(self):
        enqueue_another.enqueue("a")
        self.check()

    test_another = test_one

    async def test_async(self):
        await enqueue_another.aenqueue("a")
        await sync_to_async(self.check)()


@pytest.mark.parametrize("check", [assert_not_enqueued, partial(assert_enqueued, times=0)])
def test_a_negative_assertion_does_not_pass_by_mistake(db, check):
    ship.enqueue(7)
    check(ship, 8)
    check(ship, express=True)
    with pytest.raises(AssertionError):
        check(ship, express=False)
    for wrong in ship.bind(7), ship.func:
        with pytest.raises(TypeError, match="Expected a task or its dotted path"):
            check(wrong)
    for args, kwargs in (["by_hand.ship"], {}), ([ship], {"order": 7}), ([ship, 7], {"express": False}):
        with pytest.raises(AssertionError):
            check(*args, **kwargs)


@task
def notify(user, **options):
    return user, options


def test_a_negative_assertion_finds_one_of_several_keyword_arguments(db):
    notify.enqueue(1, tags=["urgent"], language="de")
    assert_not_enqueued(notify, tags=[])
    with pytest.raises(AssertionError, match="1 matched"):
        assert_not_enqueued(notify, tags=["urgent"])
