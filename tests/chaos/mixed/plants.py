"""Bugs to plant in the mixed profile; see `app/plants.py`."""

import os
from contextlib import nullcontext
from datetime import datetime
from importlib import import_module
from math import inf

#: Maps a bug to the function that plants it and a set of rules, at least one of which must be violated.
PLANTS = {}
LOST_WAKE_UP = "messages wake no task"


def plant(name, *rules):
    return lambda function: PLANTS.update({name: (function, set(rules))})


def _module(path):
    """Import a module by its path, because some packages have a function with the same name as a module."""
    return import_module(f"django_dhara.{path}")


def _replace(path, name, old, new):
    """Change the text of a statement."""
    statements = vars(_module(path))
    assert old in statements[name], old
    statements[name] = statements[name].replace(old, new)


@plant("running tasks have no slot", "limit")
def _running_tasks_have_no_slot():
    _module("limits.capacity").parse_holders = lambda text: {}


@plant("tokens are not spent", "rate")
def _tokens_are_not_spent():
    _replace("limits.claim", "_CLAIM", "- count, counted_at", ", counted_at")


@plant("fifo is ignored", "fifo")
def _fifo_is_ignored():
    _module("limits.capacity").Capacities.is_fifo = lambda self, line: False


@plant("steps end without their parts", "upstream")
def _steps_end_without_their_parts():
    _replace("flows.links", "_MARK", "AND NOT has_open THEN", "THEN")


@plant("needed tasks are pruned", "retention", "cause", "input")
def _needed_tasks_are_pruned():
    needed = _module("database.link_sql").IS_NEEDED
    _replace("pruning.remove", "_REMOVE", needed, "false")
    _module("pruning.remove").IS_REMOVABLE = _module("pruning.old_tasks").IS_REMOVABLE = "true"


@plant("needed tasks are erased", "retention")
def _needed_tasks_are_erased():
    _replace("pruning.retention", "_ERASE", _module("database.link_sql").IS_NEEDED, "false")
    _module("pruning.retention").IS_NEEDED = "false"


@plant("cancels have no followers", "follower")
def _cancels_have_no_followers():
    _module("operate.transitions").with_followers = lambda statement, ended: (statement, {})


@plant("jobs keep their parts", "job")
def _jobs_keep_their_parts():
    """Only the first level is canceled, and the sweep, which would repair that, finds no parts."""
    _replace("flows.jobs", "_LATE_PARTS", "OR task.lease = 0", "")
    _replace(
        "flows.jobs", "_MEMBERS", "AND owner_id = node.id", "AND owner_id = node.id AND node.id = ANY (%(id)s::uuid[])"
    )


@plant("checkpoints commit at once", "checkpoint")
def _checkpoints_commit_at_once():
    _module("checkpoints")._connections_in_transaction = list


@plant("run_now is forgotten", "wake")
def _run_now_is_forgotten():
    _replace("lifecycle.settle", "_SETTLE", "'PENDING' AND held.is_woken", "'PENDING' AND false")


@plant("old arguments are retried", "unique")
def _old_arguments_are_retried():
    _module("run.execution")._refuse_if_replaced = lambda run: None


@plant("time zones lose their names", "types")
def _time_zones_lose_their_names():
    """The datetimes still compare equal, and no function fails."""
    _module("encoding.restore")._SCALARS["datetime"] = lambda text, zone=None: datetime.fromisoformat(text)


@plant("sessions are not reset", "session")
def _sessions_are_not_reset():
    spares = _module("database.spare_connections")
    start_reset = spares._start_reset

    def sends_nothing(session):
        session.reset = b"SELECT"
        return start_reset(session)

    spares._start_reset = sends_nothing


@plant("threads write after their timeout", "cutoff")
def _threads_write_after_their_timeout():
    _module("run.cutoff").raise_if_cut_off = lambda alias=None: None


@plant("steps are not atomic", "step")
def _steps_are_not_atomic():
    _module("steps.store").DatabaseSteps.atomic = lambda self: nullcontext()


@plant("failures are not replayed", "fallback")
def _failures_are_not_replayed():
    _module("steps.running.step_failures").Failures._store = lambda *arguments: None


@plant("tasks pay for unhealthy workers", "unhealthy")
def _tasks_pay_for_unhealthy_workers():
    _module("worker.control.prober").Prober._may_repeat = lambda *arguments: False


@plant(LOST_WAKE_UP, "left")
def _messages_wake_no_task():
    _replace("steps.messages", "_SEND", "wakes = true", "wakes = false")


@plant("full workers do not drain", "memory")
def _full_workers_do_not_drain():
    limit = _module("maintenance.memory_limit").MemoryLimit
    tick = limit.tick

    def exits_at_once(self, execute):
        tick(self, execute)
        if self.due_at == inf:
            os._exit(0)

    limit.tick = exits_at_once


@plant("attempts are never deleted", "left")
def _attempts_are_never_deleted():
    _replace(
        "pruning.remove", "_REMOVE", "DELETE FROM dhara_attempt WHERE", "DELETE FROM dhara_attempt WHERE false AND"
    )


@plant("split calls keep their values", "collected")
def _split_calls_keep_their_values():
    _replace("collected.store", "_EXCHANGE", "SET number = remaining", "SET number = number")


@plant("open keys stop nothing", "breaker")
def _open_keys_stop_nothing():
    _module("limits.capacity").Capacities._load_breaker = lambda *arguments: None
