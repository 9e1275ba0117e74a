"""Every way of starting a function with arguments of one's own choice has the same guards."""

from pathlib import Path

import pytest

import django_dhara
from django_dhara import command
from django_dhara.admin import TaskAdmin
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
BY_HAND, SCHEDULING = ("view_task", "enqueue_task"), ("view_schedule", "add_schedule", "change_schedule")
TIMES = {"name": "mine", "cron": "0 3 * * *", "overlap": "skip", "missed": "1", "jitter": "0", "interval_1": "minutes"}
ARGS = "argument-args"


@pytest.fixture(autouse=True)
def export(monkeypatch):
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
    "correcting.py": lambda word: submit(BY_HAND, f"{TASKS}{dead()}/correct/", **{ARGS: word}),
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


@pytest.fixture(params=["ADMIN_FUNCTIONS", "may_run", "follower"])
def forbid(request, settings, monkeypatch):
    if request.param == "follower":
        return lambda: monkeypatch.setitem(registry.followers, "another", {"export": None})
    if request.param == "may_run":
        return lambda: monkeypatch.setattr(TaskAdmin, "may_run", lambda self, request, task=None: task is None)
    return lambda: setattr(settings, "DHARA", {"ADMIN_FUNCTIONS": ["reports.*"]})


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


def test_the_schedule_of_a_forbidden_function_can_get_other_times_but_not_other_arguments(forbid):
    add_schedule("--indent=2")
    forbid()
    address = f"{SCHEDULES}{Schedule.objects.get().pk}/edit/"
    unchanged = a_client(*SCHEDULING).get(address).context["form"].arguments["args"].value()
    for cron, word in ("0 4 * * *", unchanged), ("0 5 * * *", "--indent=4"):
        submit(SCHEDULING, address, **TIMES | {"cron": cron, "arguments_of": "export", ARGS: word})
        assert [*Schedule.objects.values_list("cron", "payload__args")] == [("0 4 * * *", ["--indent=2"])]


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
