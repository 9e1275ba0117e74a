"""Every way of starting a function with arguments of one's own choice has the same guards."""

from pathlib import Path

import pytest

import django_dhara
from django_dhara import command
from django_dhara.access import starts
from django_dhara.admin import TaskAdmin
from django_dhara.admin.run_pages.functions import offered_tasks
from django_dhara.api import routes  # noqa: F401 - it declares the endpoints
from django_dhara.api.openapi import document
from django_dhara.commands import definition
from django_dhara.errors import ArgumentsError
from django_dhara.models import Schedule, Task
from django_dhara.tasks import registry
from tests.support.admin import a_client
from tests.support.api import Api
from tests.support.rows import a_task

pytestmark = [pytest.mark.thorough, pytest.mark.django_db]

TASKS, SCHEDULES = "/admin/dhara/task/", "/admin/dhara/schedule/"
BY_HAND, ONLY_SCHEDULING = ("view_task", "enqueue_task"), ("view_schedule", "add_schedule", "change_schedule")
SCHEDULING = (*BY_HAND, *ONLY_SCHEDULING)
TIMES = {"name": "mine", "cron": "0 3 * * *", "overlap": "skip", "missed": "1", "jitter": "0", "interval_1": "minutes"}
ARGS = "argument-args"


@pytest.fixture(autouse=True)
def export(monkeypatch, settings):
    settings.DHARA = {"ADMIN_FUNCTIONS": ["export"]}
    monkeypatch.setattr(registry, "_tasks", dict(registry._tasks))
    monkeypatch.setattr(definition, "declared", {})
    monkeypatch.setattr(registry, "importable", lambda: [registry.known("export")])
    return command("dumpdata", "app.Note", name="export")


def submit(permissions, address, **changes):
    """Post a form with its initial values. If the page is refused, post all the same."""
    client = a_client(*permissions)
    context = client.get(address).context or {}
    forms = [context[name] for name in context.keys() if hasattr(context[name], "base_fields")]  # noqa: SIM118
    data = {field.html_name: field.value() for form in forms for field in form if field.value() is not None}
    data |= context.get("hidden") or {}
    client.post(address, data | changes)


def dead():
    return a_task("DEAD", function="export", payload={"args": [], "kwargs": {}}).id


def api(permissions, method, path, **body):
    Api(client=a_client(*permissions))(method, path, body)


def add_schedule(word):
    submit(SCHEDULING, f"{SCHEDULES}add/", **TIMES, function="export", arguments_of="export", **{ARGS: word})


#: Each way is named after its module or endpoint, and tries to start the function with one more word.
WAYS = {
    "views.py": lambda word: submit(BY_HAND, f"{TASKS}run/?function=export", **{ARGS: word}),
    "views.py, edit": lambda word: submit(BY_HAND, f"{TASKS}{dead()}/edit/", **{ARGS: word}),
    "views.py, correct": lambda word: submit(BY_HAND, f"{TASKS}{dead()}/correct/", **{ARGS: word}),
    "schedule_form.py": add_schedule,
    "correct_task": lambda word: api(BY_HAND, "POST", f"/tasks/{dead()}/correct", arguments={"args": [word]}),
    "set_schedule": lambda word: api(
        SCHEDULING, "PUT", "/schedules/x", type="export", payload={"args": [word]}, every=60
    ),
}
#: These have a permission that covers every function.
UNLISTED = {
    "enqueue_task": lambda word: api(["add_task"], "POST", "/tasks", type="export", payload={"args": [word]}),
    "enqueue_tasks": lambda word: api(
        ["add_task"], "POST", "/tasks/bulk", tasks=[{"type": "export", "payload": {"args": [word]}}]
    ),
}


def has_started():
    return Task.objects.filter(state="PENDING").exists() or Schedule.objects.exists()


@pytest.fixture(params=["ADMIN_FUNCTIONS", "pattern", "default", "may_run", "follower"])
def forbid(request, settings, monkeypatch):
    if request.param == "follower":
        return lambda: monkeypatch.setitem(registry.followers, "another", {"export": None})
    if request.param == "may_run":
        return lambda: monkeypatch.setattr(TaskAdmin, "may_run", lambda self, request, task=None: task is None)
    functions = {"ADMIN_FUNCTIONS": ["reports.*"], "pattern": ["*", "exp*"]}.get(request.param)
    return lambda: setattr(settings, "DHARA", {"ADMIN_FUNCTIONS": functions} if functions else {})


def test_every_form_and_endpoint_that_takes_arguments_is_tried():
    pages = (Path(django_dhara.__file__).parent / "admin").rglob("*.py")
    forms = {page.name for page in pages if "ArgumentsForm(" in page.read_text()} - {"arguments_form.py"}
    operations = [operation for methods in document("/")["paths"].values() for operation in methods.values()]
    endpoints = {each["operationId"] for each in operations if "enqueue" in each["security"][0]["token"]}
    # An event names no function, and has no positional arguments.
    assert forms | endpoints - {"publish_event"} == {name.partition(",")[0] for name in WAYS | UNLISTED}


@pytest.mark.parametrize("way", WAYS | UNLISTED)
def test_a_fixed_argument_cannot_be_extended_but_an_option_can_be_added(way):
    (WAYS | UNLISTED)[way]("auth.User")
    assert not has_started()
    (WAYS | UNLISTED)[way]("--indent=2")
    assert has_started()


@pytest.mark.parametrize("way", WAYS | UNLISTED)
def test_a_forbidden_function_starts_only_with_the_permission_for_every_function(way, forbid):
    forbid()
    (WAYS | UNLISTED)[way]("--indent=2")
    assert has_started() == (way in UNLISTED)


def change_times(permissions):
    address = f"{SCHEDULES}{Schedule.objects.get().pk}/edit/"
    submit(permissions, address, **TIMES | {"cron": "* * * * *", "arguments_of": "export"})
    return Schedule.objects.get().cron == "* * * * *"


def test_the_schedule_of_a_forbidden_function_cannot_be_edited(forbid):
    add_schedule("--indent=2")
    forbid()
    assert not change_times(SCHEDULING)
    assert not a_client(*SCHEDULING).get(f"{SCHEDULES}{Schedule.objects.get().pk}/change/").context["edit"]


@pytest.mark.quick
def test_scheduling_needs_the_permission_to_run():
    body = {"type": "export", "every": 60}
    submit(ONLY_SCHEDULING, f"{SCHEDULES}add/", **TIMES, function="export", arguments_of="export")
    assert a_client(*ONLY_SCHEDULING).get(f"{SCHEDULES}add/").status_code == 403
    response = Api(client=a_client(*ONLY_SCHEDULING))("PUT", "/schedules/x", body)
    assert (response.status_code, b"permission to run export" in response.content) == (403, True)
    assert not has_started()
    add_schedule("--indent=2")
    assert (change_times(ONLY_SCHEDULING), change_times(SCHEDULING)) == (False, True)


def test_scheduling_needs_the_permission_to_run_without_the_admins_pages(monkeypatch):
    monkeypatch.setattr(starts, "model_admins", lambda model, site: [])
    for permissions in ONLY_SCHEDULING, SCHEDULING:
        api(permissions, "PUT", "/schedules/x", type="export", every=60)
        assert has_started() == (permissions == SCHEDULING)


@pytest.mark.quick
def test_a_command_is_offered_only_by_its_name(settings):
    assert [*offered_tasks()] == ["export"]
    settings.DHARA = {}
    assert [*offered_tasks()] == []


def test_input_cannot_take_the_place_of_a_fixed_argument():
    merge = command("squashmigrations", "app", "0002", name="merge")  # a third word would make 0002 the start
    with pytest.raises(ArgumentsError, match="'migration_name' is already set"):
        definition.check_input(merge.bind("0009"))


def test_input_may_keep_the_words_that_code_has_added():
    task = a_task("DEAD", function="export", payload={"args": ["app.Effect"], "kwargs": {}})
    api(BY_HAND, "POST", f"/tasks/{task.id}/correct", arguments={"options": {"indent": 2}})
    assert has_started()


def test_a_user_who_is_shut_out_of_the_task_pages_cannot_correct_through_the_api(monkeypatch):
    monkeypatch.setattr(TaskAdmin, "has_view_permission", lambda *args: False)
    WAYS["correct_task"]("--indent=2")
    assert not has_started()
