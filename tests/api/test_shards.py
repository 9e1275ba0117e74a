"""The HTTP API and the probes of a project with shards."""

from uuid import uuid4

import pytest
from django.test import RequestFactory

from django_dhara import on, probes, schedules
from django_dhara.events import topics
from tests.app import sharded
from tests.app.sharded import work
from tests.support.api import Api, a_secret, problem
from tests.support.shards import SHARDS, shard_schemas, shards, stored, take_down  # noqa: F401

pytestmark = pytest.mark.thorough


@pytest.fixture
def api(shards):
    return Api(a_secret())


def call(tenant=None, **more):
    return {"type": work.module_path, "payload": {"tenant": tenant}, **more}


def test_a_task_goes_to_the_routed_or_named_shard(api):
    first = api.post("/tasks", call("us:a")).json()
    api.post("/tasks", call("us:a", backend="eu"))
    api.post("/tasks", call(after=[first["id"]]))
    assert api.post("/tasks/bulk", {"tasks": [call(), call("eu:a")]}).status_code == 201
    assert [shard for shard, _ in stored()] == ["us", "eu", "us", "eu", "eu"]


def test_requests_without_a_single_shard_are_refused(api):
    for body in (call(), call("asia:a"), call(7), call("eu:a", backend="asia")):
        problem(api.post("/tasks", body), 400, "backend")
    problem(api.post("/tasks", call(after=[str(uuid4())])), 400, "after[0]")
    problem(api.post("/tasks/bulk", {"tasks": [call("us:a"), call("eu:a")]}), 400, "tasks")
    problem(api.post("/tasks/bulk", {"tasks": [call("us:a"), call(payload={"typo": 1})]}), 400, "tasks[1].payload")
    typed = {"type": sharded.read_note.module_path, "payload": {"note": 1}, "typed": True, "backend": "eu"}
    assert "primary key instead" in problem(api.post("/tasks", typed), 400, "backend")["detail"]
    assert stored() == []


def test_lists_and_changes_of_a_queue_need_a_shard(api):
    work.enqueue("us:a")
    for response in (api.get("/tasks"), api.post("/queues/default/pause")):
        assert "one of home, eu, us" in problem(response, 400, "backend")["detail"]
    assert len(api.get("/tasks?backend=us").json()["tasks"]) == 1


def test_a_task_is_found_by_its_id_while_another_shard_is_down(api):
    result, lost = work.enqueue("us:a"), work.enqueue("eu:a")
    take_down("eu")
    assert api.get(f"/tasks/{result.id}").json()["backend"] == "us"
    assert api.delete(f"/tasks/{result.id}").json()["answer"] == "canceled"
    problem(api.get(f"/tasks/{lost.id}"), 503)


def test_an_event_goes_to_one_shard_with_its_subscribers(api, monkeypatch):
    monkeypatch.setattr(topics, "_subscribers", {})
    on("signed.up")(work)
    event = {"topic": "signed.up", "payload": {"tenant": "us:a"}}
    assert [api.post("/events", event | more).json()["backend"] for more in ({}, {"backend": "eu"})] == ["us", "eu"]
    for payload in ({}, {"tenant": 7}):
        problem(api.post("/events", event | {"payload": payload}), 400, "backend")
    assert stored() == [("us", "work"), ("eu", "work")]


def test_a_schedule_is_set_in_the_named_shard(api):
    body = {**call("us:a"), "cron": "0 3 * * *"}
    problem(api("PUT", "/schedules/report", body), 400, "backend")
    assert api("PUT", "/schedules/report?backend=us", body).status_code == 200
    assert schedules.get("report").backend == "us"


def test_a_keyed_message_needs_a_shard_only_if_several_have_the_key(api):
    function = sharded.receive.using(idempotency_key="order-1")
    body = {"type": function.module_path, "idempotency_key": "order-1", "name": "paid"}
    first = function.enqueue("us:a")
    assert api.post("/messages", body).json()["id"] == first.id
    second = function.enqueue("eu:a")
    problem(api.post("/messages", body), 400, "backend")
    assert api.post("/messages", {**body, "backend": "eu"}).json()["id"] == second.id


def test_the_web_process_stays_ready_while_a_shard_is_down_or_frozen(shards, settings, monkeypatch):
    def probe(**query):
        return probes.readyz(RequestFactory().get("/readyz", query)).status_code

    settings.DHARA = {"OBSERVE_NETWORKS": "127.0.0.1"}
    monkeypatch.setattr(probes, "CACHE_SECONDS", -1)
    monkeypatch.setattr(probes, "_cache", probes.ProbeCache())
    monkeypatch.setattr(probes, "_cache_without_shards", probes.ProbeCache())
    take_down("eu")
    assert (probe(), probe(worker="any")) == (200, 503)
    tasks = settings.TASKS
    settings.TASKS = {**tasks, "reports": tasks["eu"]}  # a backend that is not a shard needs its database
    assert probe() == 503
    settings.TASKS = {**tasks, "reports": tasks["us"]}
    with probes._cache._lock:  # another probe is waiting for a frozen shard
        assert probe() == 200
