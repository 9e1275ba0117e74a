"""How the overview, the metrics and the commands report problems with limits and flows, and when they stop."""

import json
from datetime import timedelta
from typing import get_args

import pytest
from django.core.management import CommandError, call_command

from django_dhara import enqueue_many, limits, pause, publish, revive
from django_dhara.admin_urls import AdminUrls
from django_dhara.compat import task_backends
from django_dhara.flows.sweep import sweep_all
from django_dhara.humanize import strip_isolates
from django_dhara.limits import rules
from django_dhara.metrics.queue import Scrape
from django_dhara.models import Event, LimitKey, Override, Task, Worker
from django_dhara.stats import overview_data
from django_dhara.stats.aggregates import RANGES
from django_dhara.stats.attention_items import AttentionItem
from django_dhara.stats.held_problems import Reason
from django_dhara.telemetry import counters
from tests.app.limited import API, PDF, call, render
from tests.app.tasks import add
from tests.support.limits import here, taken
from tests.support.rows import ago, ahead
from tests.support.worker_rows import worker_row

pytestmark = [pytest.mark.thorough, pytest.mark.django_db, pytest.mark.usefixtures("frozen_clock")]


def told():
    items = overview_data.overview("default", None, RANGES["5m"]).attention
    return {each.kind: strip_isolates(each.sentence) for each in items if each.kind != "dead"}


def gauges():
    families = Scrape([task_backends["default"]]).families()
    return {(one.name, *list(one.labels.values())[1:]): one.value for each in families for one in each.samples}


def test_held_tasks_are_reported_with_their_first_blocking_cause():
    enqueue_many([render.bind()] * 2)
    assert told() == {}
    Task.objects.update(run_at=ago(100))
    assert told() == {"held_unserved": "No worker serves queue default. 2 tasks are held."}
    worker_row()
    assert list(told()) == ["limit_unknown"]
    rules.declare(here, "default", rules.limits_in_code("default"), [Worker.objects.get().pk])
    assert told() == {}
    Task.objects.update(run_at=ago(4000))
    assert list(told()) == ["line_behind"]
    pause("default")
    assert told() == {"paused": "Queue default is paused, and tasks with limits are held."}
    Task.objects.update(run_at=ago(-60))
    assert told() == {"paused": "Queue default is paused. None of its tasks is due."}


@pytest.mark.parametrize(("what", "name"), [(API, "api"), (call, call.module_path)])
def test_a_long_indefinite_pause_with_waiting_tasks_is_reported_as_forgotten(what, name):
    limits.pause(what, reason="100% down")
    Override.objects.update(paused_at=ago(4000))
    assert told() == {"limit_paused": f"{name} is paused (100% down)."}
    call.enqueue("a")
    Task.objects.update(run_at=ago(4000))
    assert list(told()) == ["pause_forgotten"]
    Override.objects.update(paused_until=ahead(600))
    assert list(told()) == ["limit_paused"]


def test_a_paused_key_does_not_count_toward_its_functions_wait_time():
    call.enqueue("unpaid")
    Task.objects.update(run_at=ago(4000))
    call.enqueue("paid")
    assert gauges()["dhara_line_oldest_seconds", call.module_path] >= 4000
    limits.pause(API, key="unpaid")
    assert told() == {"keys_paused": "1 key of api is paused."}
    assert gauges()["dhara_line_oldest_seconds", call.module_path] < 4000
    assert "paid" not in str(gauges())


@pytest.mark.parametrize("members", [3, 30])
def test_tasks_blocked_by_dead_tasks_are_reported_until_those_are_retried(members):
    first = enqueue_many([add.bind(1)] * members)
    for when in ("succeeded", "ended"):
        add.using(after=first, when=when).enqueue(2)
    Task.objects.filter(id__in=[first[0].id, first[1].id]).update(state="DEAD", finished_at=ago(5))
    sweep_all(here)
    assert told()["upstream_dead"].endswith("add are blocking their flows: retry or delete them. 1 task is held.")
    revive(first[0].id)
    assert gauges()["dhara_tasks_behind_dead",] == 1
    revive(first[1].id)
    assert "upstream_dead" not in told()


def test_many_pauses_are_summed_up_and_each_reason_has_a_page():
    for name in "abcdefg":
        Override.objects.create(backend="default", is_function=True, name=name, paused_at=ago(1))
    assert told() == {"limit_paused": "Tasks are held for 2 more reasons."}
    assert all(AdminUrls("default").of(AttentionItem(kind, "notice", "", None))[0] for kind in get_args(Reason))


def test_metrics_and_dhara_stats_show_the_limits_in_use(monkeypatch, capsys):
    monkeypatch.setattr(counters, "max_series", 1)
    enqueue_many([render.bind()] * 7)
    limits.set(PDF, 3)
    taken()
    limits.pause(add, reason="a bug")
    found = gauges()
    tasks = {key[1:]: value for key, value in found.items() if key[0] == "dhara_limit_tasks"}
    assert tasks == {("pdf", "running"): 3, ("pdf", "held"): 4}
    assert (found["dhara_limit_number", "pdf"], found["dhara_function_paused", add.module_path]) == (3, 1)
    call_command("dhara_stats")
    text = " ".join(capsys.readouterr().out.split())
    assert "Held: 4 under limits or pauses, 0 waiting for other tasks" in text
    assert "LIMIT STATUS NUMBER RUNNING HELD OLDEST pdf full 3 3 4" in text
    call_command("dhara_stats", "--format=json")
    data = json.loads(capsys.readouterr().out)
    assert [(each["rule"]["number"], each["number"]) for each in data["limits"] if each["running"]] == [(2, 3)]
    assert data["paused_functions"][0]["pause"]["reason"] == "a bug"


@pytest.mark.parametrize(
    ("what", "free"), [(f"--function {call.module_path}", 0), ("--limit api", 0), ("--limit api --key 7", 1)]
)
def test_commands_pause_and_resume_functions_limits_and_keys(frozen_clock, what, free, capsys):
    enqueue_many([call.bind(7), call.bind(8)])
    call_command("dhara_pause", *what.split(), "--reason=down", "--until=1h30m")
    row = Override.objects.get()
    assert (row.reason, row.paused_until - row.paused_at, len(taken())) == ("down", timedelta(minutes=90), free)
    frozen_clock.advance(1)
    for command, said in (("pause", "already paused"), ("resume", "was resumed"), ("resume", "was not paused")):
        call_command(f"dhara_{command}", *what.split())
        assert said in capsys.readouterr().out
    assert len(taken()) == 2 - free


def test_invalid_pause_arguments_are_refused():
    for words, said in {
        "": "Specify one of",
        "default --limit pdf": "Specify one of",
        "default --until 1h": "when pausing a queue",
        "default --key 7": "requires --limit",
        "--limit pfd": "Known limits: .*pdf",
        "--limit pdf --key 7": "has no keys",
        "--limit pdf --until yesterday": "not 'yesterday'",
        "--limit pdf --reason a\0b": "reason",
        "--function tests.app.tasks.ad": "has no task 'ad'",
    }.items():
        with pytest.raises(CommandError, match=said):
            call_command("dhara_pause", *words.split())
    assert told() == {}


def test_a_function_removed_from_the_code_can_be_resumed():
    Override.objects.create(backend="default", is_function=True, name="shop.gone", paused_at=ago(1))
    call_command("dhara_resume", "--function=shop.gone")
    assert not Override.objects.paused()


def test_dhara_prune_deletes_old_events_and_keys():
    publish("nobody.listens")
    API.throttle(1, "a")
    assert [model.objects.update(kept_until=ago(1)) for model in (Event, LimitKey)] == [1, 1]
    call_command("dhara_prune")
    assert (Event.objects.count(), LimitKey.objects.count()) == (0, 0)
