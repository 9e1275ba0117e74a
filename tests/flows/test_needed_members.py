"""A dead member of a set, or a dead part, is kept until the failure handler of its set or step is released."""

from uuid import UUID

import pytest

from django_dhara import enqueue_many
from django_dhara.compat import task_backends
from django_dhara.flows import links, sweep
from tests.app.steps import charge, echo
from tests.support.flows import claim, end, here, settle, states
from tests.support.needed import every_way, exists

pytestmark = [pytest.mark.oldest, pytest.mark.django_db]


def in_a_set():
    members = enqueue_many([charge.using(priority=1).bind(), *map(echo.bind, range(11))])
    return members[0], echo.using(after=members, when="dead").enqueue()


def as_a_part():
    handler = echo.using(after=echo.enqueue(), when="dead").enqueue()
    [run] = claim()
    [part] = task_backends["default"].add_parts(run.id, run.lease, [charge.bind()])
    end([run])
    return part, handler


@every_way
@pytest.mark.parametrize("build", [in_a_set, as_a_part])
def test_a_handler_runs_even_if_the_dead_task_is_deleted_immediately(build, remove):
    dead, handler = build()
    settle(claim(1), "discard")
    links.mark(here, [UUID(dead.id)])
    remove(dead)
    sweep.sweep_all(here)
    assert states(handler) == ["PENDING"]
    end(claim())
    remove(dead)
    assert not exists(dead)
