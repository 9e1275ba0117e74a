"""A schedule whose argument is a row that has been deleted."""

import pytest

from django_dhara import Discard, cron, revive, schedules, task
from django_dhara.database import sql
from django_dhara.errors import ScheduleError
from django_dhara.models import Schedule, Slot, Task
from django_dhara.operate.tasks import change
from django_dhara.stats.problems.schedules import schedule_problem_item
from django_dhara.stats.schedules import find_schedule_problems
from django_dhara.testing import fire, fire_all, run_all
from tests.app.models import Parcel
from tests.support.admin import a_client, messages

pytestmark = pytest.mark.django_db

HOURLY = cron("0 * * * *", overlap="allow")


@task
def track(parcel: Parcel):
    if parcel.owner:
        raise Discard("It has arrived.")


def run_next_slot():
    """Return the number of tasks that the slot started."""
    started = fire_all("parcel", until=schedules.get("parcel").next_slot)
    run_all(raise_errors=False)
    return len(started)


@pytest.fixture
def key():
    """The key of a deleted row. The schedule's first task has died of it."""
    parcel = Parcel.objects.create()
    schedules.set("parcel", HOURLY, track.bind(parcel))
    Parcel.objects.all().delete()
    assert (run_next_slot(), Task.objects.get().state) == (1, "DEAD")
    return parcel.pk


def test_it_adds_one_dead_task_and_passes_over_later_slots(key):
    before = schedules.get("parcel").next_slot
    assert (run_next_slot(), run_next_slot(), Slot.objects.count()) == (0, 0, 1)
    schedule = schedules.get("parcel")
    assert ((schedule.next_slot - before).total_seconds(), schedule.skipped) == (7200, 0)
    with pytest.raises(ScheduleError, match="an argument's row was deleted"):
        fire("parcel")


def test_it_continues_with_new_arguments(key):
    schedules.set("parcel", HOURLY, track.bind(Parcel.objects.create()))
    assert (run_next_slot(), run_next_slot()) == (1, 1)


def test_it_continues_once_the_row_is_restored_and_the_task_is_retried(key):
    Parcel.objects.create(pk=key, owner="Ann")
    revive(Task.objects.get().id)
    run_all(raise_errors=False)
    assert Task.objects.get().state == "DEAD"  # for another reason, which does not stop a schedule
    assert (run_next_slot(), run_next_slot()) == (1, 1)


def test_it_continues_once_a_copy_of_the_dead_task_has_completed(key):
    Parcel.objects.create(pk=key)
    change("copy", [Task.objects.get().id], database="default")
    run_all()
    assert (run_next_slot(), find_schedule_problems(sql.on("default"), "default")) == (1, [])


def test_the_overview_advises_to_change_or_delete_it(key):
    [problem] = find_schedule_problems(sql.on("default"), "default")
    item = schedule_problem_item(problem, ["default"])
    assert item.kind == "schedule_skipping"  # which links to the schedules, and not to the dead tasks
    assert item.sentence.endswith(
        "starts no tasks, because an argument refers to a deleted row. Change the arguments, or delete the schedule."
    )


def test_it_is_reported_although_its_earlier_tasks_completed():
    schedules.set("parcel", HOURLY, track.bind(Parcel.objects.create()))
    run_next_slot()
    Parcel.objects.all().delete()
    run_next_slot()
    assert [problem.lacks_row for problem in find_schedule_problems(sql.on("default"), "default")] == [True]


def test_the_admin_explains_it_and_deletes_it(key):
    client = a_client("view_schedule", "delete_schedule")
    url = f"/admin/dhara/schedule/{schedules.get('parcel').pk}"
    page = client.get(f"{url}/change/").content.decode()
    assert ("Row deleted" in page, f"{url}/remove/" in page, "Next run:" in page) == (True, True, False)
    response = client.post(f"{url}/remove/", {"confirmed": "yes"}, follow=True)
    assert (messages(response), schedules.remove("parcel")) == (["1 schedule deleted."], False)


def test_a_schedule_of_the_admin_can_be_given_another_row(key):
    Schedule.objects.filter(name="parcel").update(source="ADMIN")
    client, schedule = (
        a_client("view_task", "enqueue_task", "view_schedule", "change_schedule"),
        schedules.get("parcel"),
    )
    url = f"/admin/dhara/schedule/{schedule.pk}/edit/"
    [field] = client.get(url).context["form"].arguments
    form = {"name": "parcel", "function": track.module_path, "arguments_of": track.module_path, "cron": "0 * * * *"}
    form |= {"overlap": "skip", "missed": 1, "jitter": 0, "revision": schedule.revision}
    response = client.post(url, form | {field.html_name: Parcel.objects.create().pk}, follow=True)
    assert (messages(response), run_next_slot()) == (["Schedule parcel was saved."], 1)
