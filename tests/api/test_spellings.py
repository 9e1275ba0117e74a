"""Input in another spelling is understood or refused, and never read as something else."""

from uuid import UUID

import pytest

from django_dhara import Limit, task
from django_dhara.models import Task
from django_dhara.states import State
from django_dhara.testing import run_all
from tests.app.tasks import add
from tests.support.admin import LIST, a_client, shown
from tests.support.api import Api, a_secret, problem
from tests.support.api_calls import CALLS, NEW, call, scene  # noqa: F401 - a fixture
from tests.support.rows import a_task

pytestmark = pytest.mark.thorough

TENANT = "0198C5F2-ABCD-7000-8000-00000000000F"


@task(limits=Limit(5, per="tenant", name="spelled"))
def export(tenant): ...


def test_a_unix_timestamp_is_not_a_number_of_seconds(api):
    for path, field, body in ("/tasks", "expires", NEW), (f"/functions/{NEW['type']}/pause", "until", {}):
        assert "2027-01-02T09:14:46+00:00" in problem(api.post(path, {**body, field: 1798881286}), 400, field)["detail"]


@pytest.mark.parametrize("text", ["1M", "5 M", "1M 2d"])
def test_a_capital_m_could_be_months(api, text):
    assert "month" in problem(api("PUT", "/schedules/new", {**NEW, "every": text}), 400, "every")["detail"]
    problem(api.post("/events", {"topic": "test.sold", "keep": text}), 400, "keep")


@pytest.mark.parametrize("text", ["1H30M", "89M 60S", "90 MIN", "PT90M"])
def test_a_capital_m_beside_hours_or_seconds_is_minutes(api, text):
    assert api("PUT", "/schedules/new", {**NEW, "every": text}).json()["every"] == 5400


def test_a_time_from_a_response_can_be_pasted_into_a_url(api):
    time = api.post("/tasks", NEW).json()["enqueued_at"]
    assert [len(api.get(f"/tasks?created_{side}={time}").json()["tasks"]) for side in ("after", "before")] == [1, 0]


def test_a_filter_takes_several_names(api):
    for queue in "default", "mail", "other":
        a_task(queue=queue)
    limited, selection = Api(a_secret(queues=["mail"])), {"status": "PENDING", "queue": "default, mail"}
    for caller, queues in (api, {"default", "mail"}), (limited, {"mail"}):
        found = caller.get(f"/tasks?queue=default,mail&type=shop.x,{NEW['type']}").json()["tasks"]
        assert {each["queue"] for each in found} == queues
    problem(limited.post("/tasks/cancel", selection), 403, "queue")
    for field in "queue", "type":
        problem(api.post("/tasks/cancel", {**selection, field: " , "}), 400, field)
    assert api.post("/tasks/cancel", selection).json()["counts"] == {"canceled": 2}


@pytest.mark.parametrize("name", [name for name in CALLS if "{" in CALLS[name][1]])
def test_an_id_in_a_path_may_be_in_upper_case(api, scene, name):
    assert call(api, name, {key: str(id_).upper() for key, id_ in scene.items()}).status_code == 200


def test_an_id_in_upper_case_is_found_in_the_admin_and_in_python(db, settings):
    client, id_ = a_client("view_task"), add.enqueue(1).id
    assert client.get(f"{LIST}{id_.upper()}/change/").status_code == 200
    assert id_ in client.get(LIST, {"q": id_.upper()}, follow=True).content.decode()
    assert add.get_result(id_.upper()).id == id_
    settings.TASKS = {"default": {"BACKEND": "django_dhara.testing.InlineBackend"}}
    assert add.get_result((id_ := add.enqueue(1).id).upper()).id == id_


@pytest.mark.parametrize("resumed", [TENANT, TENANT.lower()])
def test_a_uuid_in_upper_case_pauses_its_key(api, resumed):
    assert api.post(f"/limits/spelled/pause?key={TENANT}").json()["changed"]
    for tenant in UUID(TENANT), TENANT:
        export.enqueue(tenant)
    run_all()
    assert not Task.objects.filter(state=State.COMPLETED).exists()
    assert api.post(f"/limits/spelled/resume?key={resumed}").json()["changed"]
    run_all()
    assert Task.objects.filter(state=State.COMPLETED).count() == 2


@pytest.mark.parametrize("depth", [201, 400, 1200, 100_000])
def test_deep_json_is_an_error_of_the_form(db, depth):
    client = a_client(superuser=True)
    for text in "[" * depth + "]" * depth, '{"a":' * depth + "1" + "}" * depth:
        form = {"argument-a": text, "name": "paid", "value": text, "function": NEW["type"], "arguments_of": NEW["type"]}
        for address in f"task/run/?function={NEW['type']}", f"task/{a_task().pk}/send/", "schedule/add/":
            assert "nested too deeply" in shown(client.post(f"/admin/dhara/{address}", form))
