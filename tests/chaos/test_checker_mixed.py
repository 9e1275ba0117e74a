"""The rules of the mixed profile. Each has a small history that passes, and fails with one thing changed."""

from dataclasses import replace
from datetime import UTC, datetime
from decimal import Decimal

import pytest

from django_dhara.encoding.payload import SLOT_KEY
from django_dhara.states import EXPIRED, NOT_NEEDED
from tests.chaos.mixed import catalog, verdict
from tests.chaos.mixed.audit import Note, Version
from tests.chaos.mixed.capabilities import (
    alerts,
    arguments,
    basics,
    breakers,
    bursts,
    by_hand,
    celery,
    checkpoints,
    collected,
    commands,
    cutoffs,
    durable,
    endings,
    environments,
    events,
    expiry,
    fallbacks,
    flows,
    followers,
    jobs,
    limits,
    logs,
    mail,
    memory,
    operations,
    pauses,
    retention,
    schedules,
    sessions,
    shards,
    spreads,
    tenants,
    tidiness,
    timeouts,
    unhealthy,
    unique,
    wakeups,
    warnings,
)
from tests.chaos.mixed.evidence import MixedEvidence

pytestmark = [pytest.mark.thorough, pytest.mark.oldest]

#: Pairs of a rule and a function that builds a history with or without a violation of it.
STORIES = []


class Story:
    """Each write is a transaction that sees all earlier ones, 10 ms after the last. The id of a task is its uid."""

    def __init__(self):
        self.e, self.n, self.t, self.rows = MixedEvidence(), 0, 0.0, {}

    def _stamp(self, joins):
        """If `joins` is true, the write belongs to the transaction of the previous write."""
        self.n, self.t = self.n + 1, self.t + 0.01
        self.xid = self.xid if joins else self.n
        times = dict.fromkeys(("at", "stated", "committed"), self.t)
        return {"n": self.n, "xid": self.xid, "snapshot": f"{self.xid}:{self.xid}:", **times}

    def add(self, uid, function=basics.plain, *, joins=False, columns=(), **kwargs):
        state = "HELD" if "when" in kwargs or "limits" in catalog.OPTIONS[catalog.path_of(function)] else "PENDING"
        row = {"function": catalog.path_of(function), "state": state, "awaits": kwargs.get("when"), **dict(columns)}
        payload = {"kwargs": {"uid": uid, "does": "succeeds", **kwargs}}
        return self._keep(Version(**self._stamp(joins), id=uid, payload=payload, enqueued_at=self.t, **row))

    def change(self, uid, state=None, *, joins=False, **columns):
        row = self.rows[uid]
        return self._keep(replace(row, **self._stamp(joins), before=row, state=state or row.state, **columns))

    def _keep(self, version):
        self.rows[version.id] = version
        self.e.versions.append(version)
        return self

    def note(self, kind, *, joins=False, **fields):
        self.e.notes.append(Note(**self._stamp(joins), kind=kind, fields=fields))
        return self

    def event(self, name, **fields):
        self.e.events.append({"t": self.t, "e": name, "p": 1, **fields})
        return self

    def start(self, uid, **columns):
        lease = self.rows[uid].lease + 1
        return self.change(uid, "RUNNING", lease=lease, started_at=self.t, **columns).event(
            "start", id=uid, lease=lease
        )

    def end(self, uid, state="COMPLETED", error=None):
        raised = {"error": error, "message": "", "is_outage": False} if error else {}
        return self.event("end", id=uid, lease=self.rows[uid].lease, ok=not error, **raised).change(uid, state)

    def run(self, uid):
        return self.start(uid).end(uid)

    def die(self, uid):
        return self.start(uid).end(uid, "DEAD", "Discard")

    def release(self, uid):
        return self.change(uid, "PENDING", awaits=None)

    def delete(self, uid):
        return self.change(uid, is_deleted=True)

    def slot(self, uid, function, second, *, joins=True):
        time = datetime.fromtimestamp(second, UTC).isoformat()
        self.note("slot", schedule_id=1, slot=time, outcome="STARTED", task_id=uid)
        return self.add(uid, function, joins=joins, columns={"metadata": {SLOT_KEY: {"schedule": "s", "slot": time}}})

    def call(self, uid, lasts=None, called=0.0):
        return self.note("unique", id=uid, is_duplicate=True, called=called, lasts=lasts)


def breaks(rule):
    return lambda tell: STORIES.append(pytest.param(rule, tell, id=tell.__name__))


@breaks(retention.nothing_is_erased_or_pruned_while_it_is_needed)
def a_result_is_erased_before_it_is_read(s, wrong):
    s.add("a", erase=True).add("b", after=["a"], takes=["a"], when="succeeded").run("a").release("b")
    (s if wrong else s.run("b")).change("a", verb="erase", payload={})


@breaks(retention.nothing_is_erased_or_pruned_while_it_is_needed)
def a_result_is_pruned_before_it_is_read(s, wrong):
    s.add("a", keep=0).add("b", after=["a"], takes=["a"], when="succeeded").run("a").release("b")
    (s if wrong else s.run("b")).delete("a")


@breaks(retention.only_completed_tasks_that_ask_for_it_are_erased)
def a_dead_task_is_erased(s, wrong):
    s.add("a", erase=True)
    (s.die("a") if wrong else s.run("a")).change("a", verb="erase", payload={})


@breaks(basics.committed_means_queued)
def a_task_outlives_a_rollback(s, wrong):
    s.add("a").event("undone" if wrong else "done", made=["a"])


@breaks(basics.committed_means_queued)
def a_committed_task_is_missing(s, wrong):
    s.event("done" if wrong else "undone", made=["a"])


@breaks(basics.completed_means_run)
def a_failed_run_completes_its_task(s, wrong):
    s.add("a").start("a").end("a", error="Planned" if wrong else None)


@breaks(basics.completed_means_run)
def a_waiting_task_is_deleted(s, wrong):
    s.add("a").add("b").run("b").delete("a" if wrong else "b")


@breaks(basics.changes_are_arrows)
def a_completed_task_is_revived(s, wrong):
    s.add("a").start("a").end("a", "COMPLETED" if wrong else "DEAD").change("a", "PENDING")


@breaks(basics.each_run_has_its_own_claim)
def two_runs_share_a_lease(s, wrong):
    s.add("a").start("a").event("start" if wrong else "other", id="a", lease=1)


@breaks(basics.effects_happen_once)
def an_effect_commits_by_itself(s, wrong):
    s.add("a", basics.atomic).run("a").note("effect", id="a", joins=not wrong)


@breaks(basics.failures_have_a_cause)
def a_task_dies_before_its_function_starts(s, wrong):
    error = "django.tasks.exceptions.TaskResultDoesNotExist" if wrong else "django_dhara.errors.WorkerLost"
    s.add("a").change("a", "RUNNING", lease=1).change("a", "DEAD", error_class=error)


@breaks(basics.failures_have_a_cause)
def a_waiter_is_canceled_when_its_completed_upstream_is_pruned(s, wrong):
    s.add("a").add("b", after=["a"], when="succeeded")
    (s.run if wrong else s.die)("a").delete("a").change("b", "CANCELED")


@breaks(basics.failures_have_a_cause)
def a_handler_misses_a_death(s, wrong):
    s.add("a").add("b", after=["a"], when="dead")
    (s.die if wrong else s.run)("a").delete("a").change("b", "CANCELED", reason=NOT_NEEDED)


@breaks(basics.failures_have_a_cause)
def a_handler_under_a_limit_misses_a_death_that_is_deleted_before_its_release(s, wrong):
    s.add("a").add("b", limits.rated, after=["a"], when="dead").die("a")
    s.change("b", "HELD", awaits="dead" if wrong else None).delete("a")
    s.change("b", "HELD", awaits="dead").change("b", "CANCELED", reason=NOT_NEEDED)


@breaks(basics.failures_have_a_cause)
def an_unneeded_part_cancels_what_follows_its_step(s, wrong):
    s.add("a").add("b", after=["a"], when="succeeded").add("c").run("c").start("a")
    s.add("part", part_of="a", after=["c"], when="dead").end("a")
    s.change("part", "CANCELED", **({"reason": NOT_NEEDED} if wrong else {"cancel_requested_at": s.t}))
    s.change("b", "CANCELED")


@breaks(basics.failures_have_a_cause)
def a_handler_is_canceled_while_a_revived_part_may_still_die(s, wrong):
    s.add("a").add("b", after=["a"], when="dead").start("a").add("part", part_of="a", after=["c"], when="dead")
    s.add("c").run("c").end("a").change(
        "part", "CANCELED", cancel_requested_at=s.t, reason=None if wrong else NOT_NEEDED
    )
    s.change("part", "HELD", reason=None).change("b", "CANCELED", reason=NOT_NEEDED)


@breaks(basics.failures_have_a_cause)
def a_task_expires_early(s, wrong):
    s.add("a", columns={"expires_at": 5.0 if wrong else 0.0}).change("a", "CANCELED", reason=EXPIRED)


@breaks(basics.no_unexpected_exceptions)
def an_operator_meets_a_deadlock(s, wrong):
    s.event("unknown", action="cancel", error="OperationalError", message="", is_outage=not wrong)


@breaks(basics.no_errors_in_the_server)
def a_worker_meets_a_deadlock(s, wrong):
    s.e.errors.append({"state_code": "40P01" if wrong else "57014", "application_name": "dhara worker", "message": ""})


@breaks(endings.a_run_that_has_seen_its_cancellation_does_not_complete)
def half_of_the_work_counts_as_done(s, wrong):
    s.add("a").start("a").event("saw cancel", id="a", lease=1).end("a", "COMPLETED" if wrong else "CANCELED")


@breaks(endings.one_attempt_means_one_start)
def a_deploy_repeats_a_single_attempt(s, wrong):
    s.add("a", endings.starts_once).start("a")
    s.change("a", "PENDING").run("a") if wrong else s.end("a")


@breaks(expiry.expiry_is_stored)
def an_expiry_is_dropped(s, wrong):
    s.add("a", expires=1, columns={"expires_at": None if wrong else 1.0})


@breaks(expiry.prefetched_tasks_expire)
def a_task_starts_that_has_expired_since_its_claim(s, wrong):
    s.add("a", columns={"expires_at": 50.0}).start("a", expires_at=0.5 if wrong else 50.0)


@breaks(expiry.expired_tasks_do_not_start)
def an_expired_task_starts(s, wrong):
    s.add("a", columns={"expires_at": 0.0 if wrong else 5.0}).run("a")


@breaks(flows.nothing_starts_before_its_upstreams)
def a_part_is_not_awaited(s, wrong):
    s.add("a").add("b", after=["a"], when="succeeded").start("a").add("part", part_of="a").end("a")
    (s.start if wrong else s.run)("part").release("b")


@breaks(flows.nothing_starts_before_its_upstreams)
def a_revived_upstream_counts_as_ended(s, wrong):
    s.add("a").add("b", after=["a"], when="ended").die("a").change("a", "PENDING" if wrong else "DEAD").release("b")


@breaks(flows.nothing_starts_before_its_upstreams)
def a_handler_starts_without_a_death(s, wrong):
    s.add("a").add("b", after=["a"], when="dead")
    (s.run if wrong else s.die)("a").release("b")


@breaks(flows.a_revived_flow_runs_in_its_order)
def a_closing_task_is_revived_beside_its_member(s, wrong):
    s.add("a").add("b", after=["a"], when="ended").die("a").release("b").die("b").change("a", "PENDING")
    s.change("b", "PENDING" if wrong else "HELD", joins=True, awaits=None if wrong else "ended")


@breaks(flows.inputs_are_the_results_of_their_tasks)
def a_result_arrives_as_none(s, wrong):
    s.add("a").add("b", after=["a"], takes=["a"], when="succeeded")
    s.event("inputs", id="b", got=[None if wrong else "a"])


@breaks(limits.no_task_starts_above_a_limit)
def two_functions_exceed_their_common_limit(s, wrong):
    s.add("a", limits.pooled, key="a").add("b", limits.pooled, key="b").add("c", limits.pooled_atomic)
    (s.start if wrong else s.run)("a").start("b").start("c")


@breaks(limits.no_window_has_more_than_number_and_burst)
def a_burst_is_too_large(s, wrong):
    for uid in range(limits.RATE.number + limits.RATE.burst + wrong):
        s.add(str(uid), limits.rated).run(str(uid))


@breaks(limits.no_task_passes_an_older_one)
def a_retry_is_passed(s, wrong):
    s.add("a", limits.ordered, key="a").add("b", limits.ordered, key="a")
    s.start("a").end("a", "HELD" if wrong else "DEAD", "Planned").run("b")


@breaks(limits.no_task_passes_an_older_one)
def a_bulk_is_inserted_in_another_order(s, wrong):
    s.add("b", limits.ordered, key="a", place=["bulk", 1]).add("a", limits.ordered, key="a", place=["bulk", 0])
    s.run("b" if wrong else "a")


@breaks(unique.no_change_is_lost)
def a_call_meets_a_task_that_has_started(s, wrong):
    s.add("a", unique.reindex, key="a")
    (s.start("a").call("a") if wrong else s.call("a").start("a")).end("a")


@breaks(unique.no_change_is_lost)
def the_earlier_expiry_wins(s, wrong):
    s.add("a", unique.reindex, key="a").call("a", lasts=None if wrong else 0.0).change("a", "CANCELED", reason=EXPIRED)


@breaks(unique.no_change_is_lost)
def a_call_meets_a_task_that_was_canceled_before_the_call_began(s, wrong):
    s.add("a", unique.reindex, key="a").change("a", "CANCELED", verb="cancel")
    s.call("a", called=s.t + (0.005 if wrong else -0.005)).change("a", verb="remove", is_deleted=True)


@breaks(unique.one_task_waits)
def two_unique_tasks_wait(s, wrong):
    s.add("a", unique.reindex, key="a").add("b", unique.reindex, key="a" if wrong else "b")


@breaks(unique.the_last_call_replaces_the_arguments)
def the_first_arguments_stay(s, wrong):
    s.add("a", unique.export, key="a", called=1.0 if wrong else 2.0).call("a", called=1.0).call("a", called=2.0).run(
        "a"
    )


@breaks(unique.replaced_arguments_never_run_after_newer_ones)
def a_retry_writes_an_old_version(s, wrong):
    s.add("a", unique.export, key="a", called=0.001).call("a", called=0.001).start("a").end("a", "HELD", "Planned")
    s.add("b", unique.export, key="a", called=1.0).call("b", called=1.0)
    s.run("b").run("a") if wrong else s.run("a").run("b")


@breaks(unique.replaced_arguments_never_run_after_newer_ones)
def a_frozen_worker_starts_the_new_version_first(s, wrong):
    s.add("a", unique.export, key="a", called=0.001).call("a", called=0.001).start("a").end("a", "HELD", "Planned")
    s.add("b", unique.export, key="a", called=1.0).call("b", called=1.0)
    s.change("b", "RUNNING", lease=1).change("b", "HELD", verb="rescue")
    (s if wrong else s.run("a")).change("b").event("start", id="b", lease=1)
    if wrong:
        s.run("a")


@breaks(events.each_subscriber_gets_each_event_once)
def a_replay_repeats_an_event(s, wrong):
    s.note("published", event="e")
    for number, subscriber in enumerate([events.book, events.mail, *[events.count] * (1 + wrong)]):
        s.add(str(number), subscriber, event="e")


@breaks(followers.each_end_is_followed_once)
def a_follower_is_added_after_the_commit(s, wrong):
    s.add("a", followers.watched).run("a").add("b", followers.report, joins=not wrong, columns={"parent_id": "a"})


@breaks(followers.a_follower_gets_the_result_of_its_task)
def a_follower_gets_another_result(s, wrong):
    s.add("b", followers.report, columns={"parent_id": "a"}).event("followed", id="b", of="c" if wrong else "a")


@breaks(schedules.each_slot_commits_with_one_task)
def a_slot_commits_before_its_task(s, wrong):
    s.slot("a", schedules.beat, 1, joins=not wrong)


@breaks(schedules.each_slot_commits_with_one_task)
def a_slot_is_taken_twice(s, wrong):
    s.slot("a", schedules.beat, 1).slot("b", schedules.beat, 1 if wrong else 2)


@breaks(schedules.no_slot_is_left_out)
def a_slot_is_left_out(s, wrong):
    s.slot("a", schedules.beat, 1).slot("b", schedules.beat, 3 if wrong else 2)


@breaks(schedules.slots_do_not_overlap)
def a_slot_starts_beside_a_long_run(s, wrong):
    s.slot("a", schedules.sweep, 1)
    (s.start if wrong else s.run)("a").slot("b", schedules.sweep, 2)


@breaks(celery.an_errback_hears_of_a_task_that_has_died)
def an_errback_is_called_after_a_success(s, wrong):
    s.add("a", celery.celery_step)
    (s.run if wrong else s.die)("a").note("errback", id="a")


@breaks(celery.a_completed_relay_has_called_its_errback)
def an_errback_is_skipped(s, wrong):
    s.add("a", celery.celery_step).die("a").add("relay", columns={"function": celery.RELAY})
    s.rows["relay"].payload["args"] = [{}, "a"]
    (s if wrong else s.note("errback", id="a")).run("relay")


@breaks(celery.a_step_gets_the_dict_of_the_step_before_it)
def a_dict_loses_its_order(s, wrong):
    s.add("b", celery.celery_step, after=["a"], when="succeeded")
    s.event("celery input", id="b", lease=2, got="a", is_typed=True, keys=sorted(celery.KEYS) if wrong else celery.KEYS)


@breaks(celery.a_later_step_is_published_before_its_first_run)
def a_step_is_not_published(s, wrong):
    s.add("b", celery.celery_step, after=["a"], when="succeeded").event("celery published", id="a" if wrong else "b")
    s.event("celery input", id="b", lease=1, got="a", is_typed=True, keys=celery.KEYS)


@breaks(celery.a_step_that_raises_sends_task_failure)
def a_failure_is_not_sent(s, wrong):
    s.add("a", celery.celery_step, does="dies").start("a")
    s.event("end", id="a", lease=1, ok=False, error="Planned", message="", is_outage=False)
    s.event("celery failure", id="b" if wrong else "a")


@breaks(celery.a_revoked_task_does_not_start)
def a_prefetched_task_starts_after_a_revoke(s, wrong):
    s.add("a", celery.celery_step).start("a", attempted_at=None if wrong else s.t).change("a", cancel_requested_at=s.t)


@breaks(celery.a_stopped_chain_does_not_go_on)
def a_chain_goes_on_after_a_stop(s, wrong):
    s.add("a", celery.celery_step).add("b", celery.celery_step, after=["a"], when="succeeded")
    s.start("a").event("stopped", id="a", lease=1)
    (s if wrong else s.change("b", "CANCELED")).end("a")


@breaks(checkpoints.each_row_is_written_once)
def a_checkpoint_outlives_a_rollback(s, wrong):
    s.add("a", checkpoints.copy_in_halves).run("a")
    for row in range(1 + wrong, checkpoints.ROWS + 1):
        s.note("row", id="a", row=row)


@breaks(durable.atomic_steps_happen_once)
def a_step_is_repeated(s, wrong):
    s.add("a", durable.durable).run("a")
    for name in durable.WORK[:wrong] + durable.WORK:
        s.note("step", id="a", name=name)


@breaks(durable.calls_are_enqueued_once)
def a_replay_enqueues_a_call_again(s, wrong):
    for number in range(2 + wrong):
        s.add(f"c{number}", durable.called, caller="a", number=number % 2)


@breaks(durable.sender_and_task_agree)
def a_sent_message_times_out(s, wrong):
    s.note("message", id="a", value="m", answer="sent" if wrong else "late")
    s.note("step", id="a", name="close", received=None)


@breaks(fallbacks.a_purchase_is_paid_once)
def a_replay_pays_by_card_too(s, wrong):
    s.add("a", fallbacks.purchase).run("a")
    for name in ("wallet", "card")[: 1 + wrong]:
        s.note("deed", id="a", name=name)


@breaks(fallbacks.nothing_is_used_after_its_release)
def a_retry_uses_what_was_released(s, wrong):
    s.add("a", fallbacks.rental).run("a")
    for name in ("rent", "release", *["forget"] * (not wrong), "use"):
        s.note("deed", id="a", name=name)


@breaks(fallbacks.nothing_is_used_after_its_release)
def a_run_that_was_not_cut_off_skips_its_cleanup(s, wrong):
    s.add("a", fallbacks.rental).start("a").end("a", "DEAD", "Discard")
    s.e.versions[-1] = replace(s.e.versions[-1], verb="settle", cancel_requested_at=None if wrong else s.t)
    for name in ("rent", "forget", "release", "forget", "use"):
        s.note("deed", id="a", name=name)
    s.release("a").run("a")


@breaks(fallbacks.nothing_is_used_after_its_release)
def an_early_retry_does_not_allow_a_use_after_the_release(s, wrong):
    s.add("a", fallbacks.rental).start("a").end("a", "CANCELED", "Cancel")
    for name in ("rent", "forget", "release", *["forget"] * (not wrong), "use"):
        s.note("deed", id="a", name=name)


@breaks(fallbacks.nothing_is_used_after_its_release)
def only_the_last_run_that_could_clean_up_excuses_an_early_retry(s, wrong):
    s.add("a", fallbacks.rental).start("a").end("a", "DEAD", "Discard")
    s.e.versions[-1] = replace(s.e.versions[-1], verb="settle" if wrong else "rescue")
    s.release("a").start("a").end("a", "DEAD", "StepError")
    s.e.versions[-1] = replace(s.e.versions[-1], verb="settle")
    s.release("a").change("a", "RUNNING", lease=3).change("a", "CANCELED", verb="rescue")  # it never started
    s.note("deed", id="a", name="rent").note("deed", id="a", name="forget")


@breaks(fallbacks.a_retry_gets_the_corrected_arguments)
def a_correction_is_lost(s, wrong):
    s.add("a", fallbacks.rental).note("deed", id="a", name="forget", arguments={"item": "second"})
    s.note("deed", id="a", name="use", item="first" if wrong else "second")


@breaks(fallbacks.a_rental_is_only_refused_if_it_was_cut_off_and_corrected)
def a_correction_is_refused_without_a_reason(s, wrong):
    s.add("a", fallbacks.rental).start("a").end("a", "DEAD", "Discard")
    s.e.versions[-1] = replace(s.e.versions[-1], verb="settle" if wrong else "rescue")
    s.note("deed", id="a", name="forget", arguments={"item": "second"}).release("a").start("a")
    s.event("end", id="a", lease=2, error="StepError", message=fallbacks.CUT_OFF).change("a", "DEAD")


@breaks(fallbacks.a_rental_is_only_refused_if_it_was_cut_off_and_corrected)
def a_correction_is_refused_although_no_child_has_died(s, wrong):
    s.add("a", fallbacks.rental).start("a").end("a", "DEAD", "Discard")
    error_class = f"django_dhara.errors.{'Discard' if wrong else 'ChildDied'}"
    s.e.versions[-1] = replace(s.e.versions[-1], verb="settle", error_class=error_class)
    s.note("deed", id="a", name="forget", arguments={"item": "second"}).release("a").start("a")
    s.event("end", id="a", lease=2, error="StepError", message=fallbacks.CUT_OFF).change("a", "DEAD")


@breaks(fallbacks.a_skipped_sleep_is_over)
def a_run_that_is_ending_sleeps_after_a_skip(s, wrong):
    s.add("a", fallbacks.purchase).start("a").note("skipped", id="a").end("a", "PENDING", "Suspended")
    s.e.versions[-1] = replace(s.e.versions[-1], verb="settle", run_at=s.t + wrong * fallbacks.PAUSE)


@breaks(wakeups.no_task_sleeps_after_run_now)
def run_now_is_forgotten(s, wrong):
    s.add("a", wakeups.ship_when_paid).start("a").note("woken", id="a")
    s.change("a", "PENDING", run_at=s.t + wrong * wakeups.DAY)


def with_an_open_key(s):
    for uid in "ab":
        s.add(uid, breakers.calls_a_service, key="k")
    return s.note("breaker", key="service\tk", opened_at="1970-01-01T00:00:00.01+00:00", closed_at=None)


def call_the_service(s, uid, *, is_probe, **columns):
    return s.start(uid, **columns).event("called", id=uid, lease=s.rows[uid].lease, is_probe=is_probe)


@breaks(breakers.only_probes_start_while_a_key_is_open)
def a_worker_ignores_an_open_key(s, wrong):
    call_the_service(with_an_open_key(s), "a", is_probe=False, worker_id="w")
    call_the_service(s, "b", is_probe=False, worker_id="w" if wrong else "v")


@breaks(breakers.probes_are_a_second_apart)
def two_workers_probe_at_once(s, wrong):
    call_the_service(with_an_open_key(s), "a", is_probe=True).t += 0 if wrong else 1
    call_the_service(s, "b", is_probe=True)


@breaks(breakers.a_failed_probe_uses_no_attempt)
def a_probe_costs_an_attempt(s, wrong):
    call_the_service(with_an_open_key(s), "a", is_probe=True)
    s.change("a", "HELD", failures=int(wrong), error_class="breakers.ServiceDown")


@breaks(basics.failures_have_a_cause)
def a_breaker_gives_up_early(s, wrong):
    with_an_open_key(s).t += 2 if wrong else 3
    s.change("a", "DEAD", verb="give_up")


@breaks(spreads.a_spread_delays_no_task_too_long)
def a_spread_delays_a_retry(s, wrong):
    s.add("a", columns={"run_at": 0.5}).change("a", verb="run_now").change("a", verb="spread", run_at=0.4 + wrong)


@breaks(operations.cancel_does_what_it_answers)
def a_running_task_is_said_to_be_canceled(s, wrong):
    s.add("a").start("a").change("a", cancel_requested_at=s.t)
    s.note("cancel", id="a", answer="canceled" if wrong else "requested")


@breaks(operations.cancel_does_what_it_answers)
def a_completed_job_is_said_to_be_canceled(s, wrong):
    s.add("a").start("a").add("b", columns={"parent_id": "a"}).end("a")
    (s.run("b") if wrong else s.change("b", "CANCELED", cancel_requested_at=s.t)).note(
        "cancel", id="a", answer="canceled"
    )


def with_a_canceled_job(s):
    """The cancellation of the job "a" has missed "c", which is a part of its part."""
    s.add("a").run("a").add("b", columns={"parent_id": "a"}).run("b").add("c", columns={"parent_id": "b"})
    return s.change("a", cancel_requested_at=s.t).event("job canceled", id="a", began=s.t, ended=s.t)


@breaks(jobs.no_part_starts_long_after_its_job_was_canceled)
def a_part_starts_late(s, wrong):
    with_a_canceled_job(s).t += 2.1 if wrong else 1.9
    s.run("c")


@breaks(jobs.no_part_starts_long_after_its_job_was_canceled)
def a_part_starts_without_a_revival(s, wrong):
    with_a_canceled_job(s).t += 3
    (s if wrong else s.change("a", cancel_requested_at=None)).run("c")


@breaks(jobs.no_part_starts_long_after_its_job_was_canceled)
def a_part_starts_late_on_a_healthy_worker(s, wrong):
    with_a_canceled_job(s).add("d", columns={"parent_id": "b"})
    s.event("fault", kind="freeze", pids=[2 if wrong else 1]).t += 3
    s.run("d")


@breaks(jobs.a_canceled_job_has_a_row)
def a_canceled_job_is_lost(s, wrong):
    s.add("a").event("job canceled", id="b" if wrong else "a", began=s.t, ended=s.t)


@breaks(jobs.every_part_of_a_canceled_job_ends)
def a_part_is_left_waiting(s, wrong):
    with_a_canceled_job(s).change("c", "HELD" if wrong else "CANCELED")


@breaks(operations.a_canceled_run_is_the_last)
def a_canceled_run_is_retried(s, wrong):
    s.add("a").start("a").change("a", cancel_requested_at=s.t).end("a", "PENDING" if wrong else "CANCELED", "Planned")


@breaks(alerts.alerts_and_all_clears_alternate)
def a_problem_is_announced_twice(s, wrong):
    for began_at, ended_at in ((1, None), (1, None if wrong else 2), (3, None)):
        s.event("alert", key="k", began_at=began_at, ended_at=ended_at)


@breaks(alerts.an_error_is_reported_at_most_once_a_minute)
def each_worker_reports_the_same_error(s, wrong):
    for key in "kkk" if wrong else "abc":
        s.event("report", key=key, error="builtins.KeyError")


@breaks(pauses.nothing_starts_during_a_pause)
def a_paused_limit_starts_a_task(s, wrong):
    s.add("a", limits.pooled_atomic).note("pause", verb="pause", subject="limit" if wrong else "queue").run("a")


@breaks(tidiness.every_task_ends_and_is_pruned)
def a_task_is_left_held(s, wrong):
    s.add("a", limits.rated)
    wrong or s.run("a").delete("a")


@breaks(arguments.each_run_receives_what_was_sent)
def a_decimal_arrives_as_an_equal_integer(s, wrong):
    s.note("sent", label="a", value=arguments.describe([Decimal(7)]))
    s.event("received", id="a", way="a call", label="a", value=arguments.describe([7 if wrong else Decimal(7)]))


@breaks(arguments.no_function_is_called_without_its_instances)
def a_function_is_called_without_its_instance(s, wrong):
    s.add("a", arguments.forward, label="a").note("incomplete", label="a" if wrong else "b").run("a")


@breaks(sessions.no_run_sees_the_session_state_of_another)
def a_role_outlives_its_run(s, wrong):
    s.event("session", id="a", role="guest" if wrong else "app", setting=None)


@breaks(sessions.no_run_sees_the_session_state_of_another)
def a_setting_outlives_its_run(s, wrong):
    s.event("session", id="b", role="app", setting="a" if wrong else "")


@breaks(bursts.a_dead_child_fails_at_most_one_run)
def a_whole_batch_fails_with_its_child(s, wrong):
    s.add("a").add("b").start("a").start("b").event("batch", runs=[["a", 1], ["b", 1]])
    for uid in "ab" if wrong else "a":
        s.change(uid, "PENDING", failures=1, error_class="django_dhara.errors.ChildDied")


@breaks(logs.a_log_holds_only_the_lines_of_its_run)
def a_line_of_another_run_is_stored(s, wrong):
    lines = [[1, 0, "INFO", logs.logger.name, "a 2 1"], [2, 0, "INFO", logs.logger.name, "a 1 2" if wrong else "a 2 2"]]
    s.note("log", task_id="a", lease=2, lines=lines)


@breaks(logs.no_log_outlives_its_task)
def a_log_is_left(s, wrong):
    s.add("a").run("a").note("log", task_id="a", lease=1).delete("a")
    s.note("log deleted", task_id="b" if wrong else "a", lease=1)


@breaks(logs.no_log_outlives_its_task)
def a_log_is_written_after_its_task_was_erased(s, wrong):
    s.add("a").add("b").run("a").run("b").change("a" if wrong else "b", verb="erase")
    s.note("log", task_id="a", lease=1).note("log deleted", task_id="a", lease=1)


@breaks(memory.a_child_that_has_leaked_gets_no_further_run)
def a_large_child_is_kept(s, wrong):
    s.event("child leaked").add("a").event("single run", p=1 if wrong else 2, runs=[["a", 1]])


@breaks(memory.a_full_worker_exits_cleanly)
def a_full_worker_crashes(s, wrong):
    s.event("fault", kind="memory limit", pids=[1]).event("exit", pid=1, code=int(wrong))


@breaks(memory.a_memory_limit_cuts_off_no_run)
def a_full_worker_leaves_its_run_behind(s, wrong):
    s.add("a").start("a").event("fault", kind="memory limit", pids=[1])
    (s if wrong else s.event("fault", kind="kill", pids=[1])).change("a", "PENDING", verb="rescue")


@breaks(memory.a_memory_limit_cuts_off_no_run)
def a_large_child_is_replaced_during_its_run(s, wrong):
    error = "django_dhara.errors.ChildDied" if wrong else "Planned"
    s.add("a").start("a").event("child leaked").change("a", "PENDING", failures=1, error_class=error)


@breaks(expiry.a_task_that_was_handed_back_still_expires)
def a_prefetch_counts_as_a_start(s, wrong):
    s.add("a", columns={"expires_at": 0.025}).change("a", "RUNNING", lease=1, started_at=s.t).change("a", "PENDING")
    s.event("settle", runs=[["a", 1, "hand back", "PENDING"]])
    s.run("a") if wrong else s.change("a", "RUNNING", lease=2).change("a", "CANCELED", reason=EXPIRED)


@breaks(mail.each_committed_message_has_one_task)
def a_message_outlives_a_rollback(s, wrong):
    (s if wrong else s.note("mailed", subject="m")).add("a", mail.SEND, subject="m")


@breaks(mail.each_committed_message_has_one_task)
def a_retry_repeats_a_message(s, wrong):
    s.note("mailed", subject="m").add("a", mail.SEND, subject="m").start("a")
    s.end("a", "COMPLETED") if wrong else s.end("a", "DEAD", "Discard")
    s.add("b", mail.SEND, subject="m")


@breaks(mail.a_completed_sender_has_enqueued_each_message)
def a_retry_drops_a_message(s, wrong):
    s.add("a", mail.remind).run("a")
    for subject in mail.subjects_of("a")[wrong:]:
        s.add(subject, mail.SEND, subject=subject)


@breaks(mail.each_recipient_gets_the_message_once)
def a_deferred_recipient_is_dropped(s, wrong):
    s.add("a", mail.SEND, subject="m").run("a").event("mail", subject="m", to=mail.recipients_of("m")[: 2 - wrong])


@breaks(mail.each_recipient_gets_the_message_once)
def a_retry_mails_everyone_again(s, wrong):
    s.add("a", mail.SEND, subject="m").start("a").event("mail", subject="m", to=mail.recipients_of("m")[:1])
    s.end("a", "PENDING", mail.DEFERRED) if wrong else s.change("a", "PENDING", verb="rescue")
    s.run("a").event("mail", subject="m", to=mail.recipients_of("m"))


@breaks(mail.every_copy_has_the_same_id_and_text)
def a_retry_gets_a_new_message_id(s, wrong):
    for message_id in ("1", "2" if wrong else "1"):
        s.event("mail", subject="m", message_id=message_id, body=mail.body_of("m"))


@breaks(basics.no_unexpected_exceptions)
def a_function_raises_what_only_another_may(s, wrong):
    s.add("a", basics.plain if wrong else mail.SEND).start("a").end("a", "PENDING", mail.DEFERRED)


@breaks(commands.the_result_is_the_output_of_the_last_run)
def a_command_captures_the_output_of_another(s, wrong):
    lines = ["Report a 1\n", "Report b 1\n" if wrong else "Report a 1\n", "Report a 1\n"]
    s.add("a", commands.REPORT).start("a").change("a", "COMPLETED", result="".join(lines))


@breaks(by_hand.the_response_names_the_task)
def a_response_names_a_task_that_was_rolled_back(s, wrong):
    (s if wrong else s.add("a", by_hand.refund)).event("by hand", uid="a", is_valid=True, status=201, task="a")


@breaks(by_hand.the_response_names_the_task)
def a_mistyped_day_is_accepted(s, wrong):
    s.event("by hand", uid="a", is_valid=False, status=201 if wrong else 400, task=None)


@breaks(by_hand.the_response_names_the_task)
def a_repeated_request_conflicts_with_itself(s, wrong):
    s.add("a", by_hand.refund).run("a").delete("a")
    s.event("by hand", uid="a", is_valid=True, status=409, task=None, at=s.t + (-0.005 if wrong else 0.005))


@breaks(by_hand.a_repeated_request_adds_no_task)
def a_request_is_enqueued_twice(s, wrong):
    s.add("a", by_hand.refund).run("a")
    (s if wrong else s.delete("a")).add("b", by_hand.refund).rows["b"].kwargs["uid"] = "a"


@breaks(by_hand.text_arrives_as_the_annotated_types)
def an_amount_arrives_as_text(s, wrong):
    s.event("refund", id="a", received=repr(("9.90", "2030-01-31")) if wrong else by_hand.RECEIVED)


@breaks(tenants.a_key_finds_one_task_in_each_scope)
def two_tenants_share_a_key(s, wrong):
    s.note("tenant keys", ids=[*("aac" if wrong else "abc")] * 2)


@breaks(tenants.each_step_runs_as_the_tenant_of_its_caller)
def a_part_loses_its_tenant(s, wrong):
    s.add("a", tenant="acme").add("b", part_of="a").event("schema", id="b", schema="public" if wrong else "acme")


@breaks(tenants.each_step_runs_as_the_tenant_of_its_caller)
def a_tenant_outlives_its_run(s, wrong):
    s.add("a").event("schema", id="a", schema="acme" if wrong else "public")


@breaks(tenants.each_step_runs_as_the_tenant_of_its_caller)
def a_task_of_a_deleted_tenant_runs(s, wrong):
    schema = tenants.DELETED if wrong else "acme"
    s.add("a", tenant=schema).event("schema", id="a", schema=schema)


@breaks(basics.failures_have_a_cause)
def a_task_without_a_timeout_is_interrupted(s, wrong):
    s.add("a", basics.plain if wrong else timeouts.quote).start("a").event("end", id="a", lease=1, error="Suspended")
    s.change("a", "PENDING", failures=1, error_class="builtins.TimeoutError")


@breaks(cutoffs.a_run_that_has_ended_writes_nothing)
def a_statement_commits_after_its_timeout(s, wrong):
    s.add("a", cutoffs.outlast).start("a").note("late write" if wrong else "effect", id="a", lease=1)


@breaks(warnings.a_completed_task_has_its_warning_once)
def a_warning_is_stored_on_another_task(s, wrong):
    s.add("a", warnings.complain).start("a")
    s.note("warning", task_id="b" if wrong else "a", lease=-1, lines=[[1, 0, "WARNING", "path_changed", "a"]])
    s.end("a")


@breaks(warnings.only_a_retried_failure_repeats_its_enqueues)
def the_last_failure_is_said_to_be_retried(s, wrong):
    s.add("a", warnings.enqueue_and_fail).start("a").change("a", "DEAD" if wrong else "PENDING", failures=1)
    s.note("warning", task_id="a", lease=-1, lines=[[1, 0, "WARNING", "enqueued_before_failure", "Run 1 failed"]])


@breaks(warnings.only_a_timeout_leads_to_a_warning_about_a_query)
def an_interruption_leaves_a_warning(s, wrong):
    s.add("a", cutoffs.outlast).start("a").change("a", "PENDING", **{"interrupted" if wrong else "failures": 1})
    s.note("warning", task_id="a", lease=-1, lines=[[1, 0, "WARNING", "query_refused", "Run 1 sent"]])


@breaks(timeouts.every_run_takes_the_same_branch)
def a_replay_does_not_time_out(s, wrong):
    s.add("a", timeouts.quote).event("price", id="a", lease=1, source="list")
    s.event("price", id="a", lease=2, source="carrier" if wrong else "list")


@breaks(shards.each_task_is_stored_in_its_shard)
def a_task_falls_back_to_the_default_shard(s, wrong):
    s.add("a", shards.bill, shard="east", columns={"database": "dhara" if wrong else "east"})


@breaks(shards.a_task_commits_with_the_task_that_enqueued_it)
def an_enqueue_commits_outside_the_transaction_of_its_shard(s, wrong):
    s.add("a", shards.bill).run("a").add("b", shards.remind, bill="a", joins=not wrong)


def collect(s, *values):
    return s.note("collected", values=list(values), group=["a", "default", "public"])


@breaks(collected.each_value_of_a_task_was_committed_and_is_in_no_other)
def two_workers_take_one_value(s, wrong):
    collect(s, "x", "y").add("a", collected.index, values=["x"])
    s.add("b", collected.index, values=["x", "y"] if wrong else ["y"])


@breaks(collected.each_value_of_a_task_was_committed_and_is_in_no_other)
def a_value_outlives_a_rollback(s, wrong):
    (s if wrong else collect(s, "x")).add("a", collected.index, values=["x"])


@breaks(collected.each_committed_value_gets_a_task)
def the_rest_of_a_split_call_is_lost(s, wrong):
    collect(s, "x", "y").add("a", collected.index, values=["x"])
    (s if wrong else s.add("b", collected.index, values=["y"])).event("rows", tables={})


@breaks(collected.no_task_exceeds_its_size)
def a_call_is_not_split(s, wrong):
    s.add("a", collected.index, values=list(range(collected.SIZE + wrong)))


@breaks(collected.values_run_in_their_group)
def the_values_of_two_tenants_are_joined(s, wrong):
    collect(s, "x").event("values", id="a", values=["x"], group=["a", "default", "acme" if wrong else "public"])


def locked_out(s, function):
    s.add("a", function).start("a").event("end", id="a", lease=1, is_outage=True)
    return s.event("probe refused", id="a", lease=1)


@breaks(environments.a_task_of_another_environment_does_not_start)
def a_foreign_task_starts(s, wrong):
    s.add("a").event("foreign claim", id="a", lease=int(wrong)).run("a")


@breaks(unhealthy.a_refused_worker_costs_no_attempt)
def a_task_pays_for_its_worker(s, wrong):
    locked_out(s, unhealthy.locked_out).change("a", "PENDING", verb="settle", failures=int(wrong))


@breaks(unhealthy.a_single_attempt_is_not_repeated)
def an_unhealthy_worker_repeats_a_single_attempt(s, wrong):
    locked_out(s, unhealthy.locked_out_once).change("a", "PENDING" if wrong else "DEAD", verb="settle")


@breaks(tidiness.tables_empty)
def a_link_is_left(s, wrong):
    s.event("rows", tables={"dhara_link": int(wrong), "dhara_sweep": 1})


@pytest.mark.parametrize("wrong", [False, True], ids=["right", "wrong"])
@pytest.mark.parametrize(("rule", "tell"), STORIES)
def test_a_rule_finds_its_fault_and_nothing_else(rule, tell, wrong):
    story = Story()
    tell(story, wrong)
    assert bool(list(rule(story.e))) == wrong


def test_every_rule_has_a_story():
    assert {story.values[0] for story in STORIES} == set(catalog.RULES)


def test_a_run_in_which_nothing_has_happened_proves_nothing():
    found = verdict.check(MixedEvidence(), verdict.FLOORS)
    assert (found.word, found.missed) == ("VACUOUS", verdict.FLOORS)
