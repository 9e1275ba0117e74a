"""The workers that `--capacity` asks for. tests/processes/test_capacity.py runs them."""

import asyncio
import re
from contextlib import suppress
from contextvars import Context
from types import SimpleNamespace

import pytest
from django.core.management import CommandError, call_command
from django.db import connections

from django_dhara.conf import Options
from django_dhara.lifecycle.current import current_run
from django_dhara.management import burst_rounds, worker_plan
from django_dhara.management.commands.dhara_worker import Command
from django_dhara.management.several_workers import _plan_processes
from django_dhara.run import thread_safety

BACKEND = "django_dhara.backend.DharaBackend"


@pytest.fixture(autouse=True)
def backends(settings):
    queues = {"default": [], "media": ["default", "video"], "post": ["default", "mail"]}
    settings.TASKS = {alias: {"BACKEND": BACKEND, "QUEUES": names} for alias, names in queues.items()}


def plan(line):
    options = vars(Command().create_parser("manage.py", "dhara_worker").parse_args(line.split()))
    return worker_plan.plan(options["backend"].split(","), options)


def values(line, *names):
    return {worker.label: tuple(worker.options[name] for name in names) for worker in plan(line)}


def test_a_group_overrides_the_shared_flags_and_threads_turn_processes_off():
    line = "--processes=4 --capacity=a:threads=3,drain-timeout=9 --capacity=b:c,d:drain_seconds=7"
    assert values(line, "processes", "concurrency", "drain_seconds") == {
        "default": (4, None, None),
        "default/a": (0, 3, 9),
        "default/b:c+d": (4, None, 7),
    }


def test_a_queue_with_a_plus_and_a_group_of_its_parts_have_different_labels():
    assert values("--queues=a+b,a,b --capacity=a+b:threads=1 --capacity=a,b:threads=2", "queues") == {
        "default/a%2Bb": (("a+b",),),
        "default/a+b": (("a", "b"),),
    }


def test_flags_replace_the_variable_and_narrow_the_other_queues(monkeypatch):
    monkeypatch.setenv("DHARA_CAPACITY", "a:threads=1")
    assert values("--exclude-queues=b", "exclude_queues") == {"default": (("b", "a"),), "default/a": ((),)}
    assert values("--queues=a,b", "queues") == {"default": (("b",),), "default/a": (("a",),)}
    assert [*values("--queues=b --capacity=b:threads=1")] == ["default/b"]
    assert [*values("--capacity=")] == ["default"]


def test_a_backend_gets_the_groups_of_its_queues_and_each_worker_finds_its_own_part():
    line = "--backend=media,post --capacity=video:processes=1 --capacity=mail:threads=1"
    workers = plan(line)
    arguments = {each.label: each.arguments for each in _plan_processes(workers, "", 9100)}
    assert [*arguments] == ["media", "media/video", "post", "post/mail"]
    for port, worker in enumerate(workers, 9100):
        [own] = plan(" ".join([line, *arguments[worker.label]]))
        assert own.options == {**worker.options, "metrics_port": port}
    assert workers[0].options["exclude_queues"] == ("video",)


MISTAKES = {
    "--capacity=video": "'video': must be QUEUES:KEY=VALUE",
    "--capacity=a,:threads=1": "must be QUEUES:KEY=VALUE",
    "--capacity=a:2": "must be QUEUES:KEY=VALUE",
    "--capacity=a\0:threads=1": "the name",
    "--capacity=a:procs=2": "unknown key 'procs'. Use processes, threads",
    "--capacity=a:threads=0": "threads must be",
    "--capacity=a:threads=1,concurrency=2": "sets concurrency twice",
    "--capacity=a:threads=1,processes=2": "either threads or processes",
    "--capacity=a:threads=1,b:threads=2": "separate groups with a semicolon",
    "--capacity=a:threads=1;a,b:threads=2": "the queue 'a' is in 2 groups",
    "--capacity=a:threads=1 --queues=b": "names 'a', but --queues does not",
    "--capacity=a:threads=1 --exclude-queues=a": "both name 'a'",
    "--capacity=a:threads=1 --backend=media,post": "no queue 'a' in QUEUES of TASKS['media'] or TASKS['post']",
    "--capacity=a:threads=1 --group=2": "no such group",
}


def test_a_mistake_is_named():
    for line, message in MISTAKES.items():
        with pytest.raises(CommandError, match=re.escape(message)):
            plan(line)


def test_a_round_repeats_only_the_other_workers_of_a_busy_backend():
    rounds = burst_rounds.Rounds({"eu": "eu", "eu/mail": "eu", "us": "us", "us/mail": "us"})
    assert rounds.choose_next(["eu"]) == ["eu/mail"]
    assert rounds.choose_next([]) == []


def test_the_check_of_the_pool_counts_only_the_threads_that_the_flags_leave(monkeypatch, capsys, caplog):
    monkeypatch.setitem(connections["default"].settings_dict["OPTIONS"], "pool", {"max_size": 4})
    monkeypatch.setattr(Command, "handle", lambda *args, **options: None)

    def warns(line):
        caplog.clear()
        with suppress(CommandError):  # other checks may dislike these backends
            call_command("dhara_worker", "--async-concurrency=0", *line.split(), skip_checks=False)
        return "a worker may need" in "".join(capsys.readouterr()) + caplog.text

    assert warns("--capacity=a:processes=2")
    assert warns("--processes=2 --capacity=a:threads=5")
    assert not warns("--processes=2 --capacity=a:threads=5 --group=0")
    assert not warns("--processes=2")
    assert not warns("--concurrency=2")
    assert not warns("--queues=a --capacity=a:processes=2")


@pytest.mark.parametrize("processes", [0, 1])
def test_an_error_on_a_thread_advises_processes_only_if_the_worker_has_none(processes):
    error, context = ValueError("only works in main thread"), Context()
    context.run(current_run.set, SimpleNamespace(options=Options(processes=processes)))
    asyncio.run(asyncio.to_thread(context.run, thread_safety.explain, error))
    assert hasattr(error, "__notes__") == (not processes)
