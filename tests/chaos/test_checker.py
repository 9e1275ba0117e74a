"""The checker passes a small, correct history, and reports the right rule for a history with one error."""

import pytest

from tests.chaos.checker import Row
from tests.support.chaos_stories import OTHER, WORKER, A, B, Story

pytestmark = pytest.mark.oldest


@pytest.fixture
def story():
    return Story()


def test_a_correct_history_passes(story):
    story.enqueued().ran()
    assert story.verdict().word == "pass"


def test_a_rerun_after_a_killed_worker_passes(story):
    story.enqueued().claimed().started()
    story.fault("kill", WORKER).rescued().ran(pid=OTHER)
    assert story.broken() == set()


def test_a_refused_settle_from_a_frozen_worker_passes(story):
    story.enqueued().claimed().started().frozen().rescued().claimed().started(pid=OTHER)
    story.ended(lease=1).event("settle", WORKER, began=story.t, runs=[[A, 1, "complete", "refused"]])
    story.ended(pid=OTHER).settled(pid=OTHER)
    assert story.broken() == set()


def test_a_fault_that_did_not_hit_makes_the_run_vacuous(story):
    story.enqueued().ran()
    assert story.verdict({"F1": 1}).word == "VACUOUS"
    assert story.verdict({"F1": 1}).missed == {"F1": 1}


def test_a_kill_counts_only_if_it_interrupted_a_run(story):
    story.enqueued().ran().fault("kill", WORKER)
    assert story.verdict().hits["F1"] == 0
    story.enqueued(B).claimed(B).started(B, OTHER).fault("kill", OTHER)
    assert story.verdict().hits["F1"] == 1


def test_i1_detects_a_missing_acknowledged_task(story):
    story.enqueued()
    story.rows.clear()
    assert story.broken() == {"I1"}


def test_i1_detects_a_task_that_nobody_enqueued(story):
    story.enqueued().ran()
    story.events = [event for event in story.events if event["e"] not in ("try", "precommit", "ack")]
    assert story.broken() == {"I1"}


def test_i2_detects_an_unfinished_task(story):
    story.enqueued()
    assert story.broken() == {"I2"}
    story.claimed().started()
    assert story.broken() == {"I2"}


def test_i2_allows_a_task_that_is_not_yet_due(story):
    story.enqueued()
    story.rows[A] = story.rows[A]._replace(is_due=False)
    assert story.broken() == set()


@pytest.mark.parametrize("says", ["rb", "silent"])
def test_i3_detects_a_rolled_back_task_that_runs(story, says):
    story.enqueued(says=says)
    story.rows[A] = Row(A, f"uid of {A}", "app.work", "PENDING", 0)
    story.ran()
    assert story.broken() == {"I3"}


def test_i3_detects_a_rolled_back_task_that_exists(story):
    story.enqueued(says="rb")
    story.rows[A] = Row(A, f"uid of {A}", "app.work", "PENDING", 0, is_due=False)
    assert story.broken() == {"I3"}


def test_a_task_whose_commit_is_uncertain_may_or_may_not_exist(story):
    story.enqueued(says="unknown")
    assert story.broken() == set()
    story.rows[A] = Row(A, f"uid of {A}", "app.work", "PENDING", 0)
    story.ran()
    assert story.broken() == set()


def test_i4_detects_a_start_before_the_commit(story):
    story.enqueued().ran()
    for event in story.events:
        if event["e"] in ("precommit", "ack"):
            event["t"] += 20
    assert story.broken() == {"I4"}


def test_i5_detects_an_accepted_settle_with_a_stale_lease(story):
    story.enqueued().claimed().started().frozen().rescued().claimed().started(pid=OTHER)
    story.ended(lease=1).settled(lease=1).ended(pid=OTHER)
    assert story.broken() == {"I5"}


def test_i5_detects_two_runs_with_the_same_lease(story):
    story.enqueued().claimed().started().started(pid=OTHER).ended().settled()
    assert story.broken() == {"I5"}


def test_i5_detects_an_older_run_that_starts_after_a_newer_one(story):
    story.enqueued().claimed().rescued().claimed().started(pid=OTHER).started(lease=1)
    story.ended(pid=OTHER).settled(pid=OTHER)
    assert story.broken() == {"I5"}


def test_i6_detects_a_change_to_a_finished_task(story):
    story.enqueued().ran().changed("settle", "DEAD")
    assert "I6" in story.broken()


def test_i6_detects_a_change_missing_from_the_log(story):
    story.enqueued().ran()
    story.changes.pop(0)
    assert "I6" in story.broken()


def test_i7_detects_a_run_without_a_claim(story):
    story.enqueued().started(lease=1).ran()
    assert "I7" in story.broken()


def test_i7_detects_an_uncounted_loss(story):
    story.enqueued().claimed().started().fault("kill", WORKER).rescued()
    story.rows[A] = story.rows[A]._replace(lost=0)
    story.ran(pid=OTHER)
    assert story.broken() == {"I7"}


def test_i7_detects_a_loss_without_an_attempt_row(story):
    story.enqueued().claimed().started().fault("kill", WORKER).rescued().ran(pid=OTHER)
    story.attempts.clear()
    assert story.broken() == {"I7"}


def test_i7_detects_too_many_attempts(story):
    story.enqueued()
    story.rows[A] = story.rows[A]._replace(max_attempts=1)
    for _ in range(2):
        story.claimed().started().fault("kill", WORKER).rescued()
    story.ran(pid=OTHER)
    assert story.broken() == {"I7"}


def test_i8_detects_a_rerun_of_a_function_that_succeeded(story):
    story.enqueued().claimed().started().ended().rescued().ran(pid=OTHER)
    assert story.broken() == {"I8"}


@pytest.mark.parametrize("kind", ["kill", "freeze", "term"])
def test_i8_allows_a_rerun_after_a_process_fault(story, kind):
    story.enqueued().claimed().started().ended().fault(kind, WORKER).rescued().ran(pid=OTHER)
    assert "I8" not in story.broken()


def test_i8_does_not_allow_a_rerun_after_an_outage(story):
    story.enqueued().claimed().started().event("fault", kind="crash", down=True).ended()
    story.event("heal", kind="crash", down=True).rescued().ran(pid=OTHER)
    assert "I8" in story.broken()


def test_i8_allows_a_rerun_if_the_parent_worker_was_killed(story):
    child = 99
    story.event("hello", child, role="worker", parent=WORKER)
    story.enqueued().claimed().started(pid=child).ended(pid=child).fault("kill", WORKER).rescued().ran(pid=OTHER)
    assert "I8" not in story.broken()


def test_i9_detects_two_rows_with_one_key(story):
    story.enqueued(key="k", uid="k").ran()
    story.enqueued(B, key="k", uid="k").ran(B)
    assert story.broken() == {"I9"}


def test_i9_detects_two_callers_that_both_created_the_key(story):
    story.enqueued(key="k", uid="k").enqueued(key="k", uid="k").ran()
    assert story.broken() == {"I9"}


def test_i9_allows_a_reported_duplicate(story):
    story.enqueued(key="k", uid="k").enqueued(key="k", uid="k", duplicate=True).ran()
    assert story.broken() == set()


def _refused(story, key):
    return story.event("try", op="op", mode="race", uid=key, key=key).event("rb", op="op", error="KeyCanceled")


KEY_STEPS = {
    "cancel": lambda s: s.changed("cancel", "CANCELED").event("cancel", id=A, began=s.t - 1, answer="canceled"),
    "revive": lambda s: s.changed("revive", "PENDING").event("revive", id=A, began=s.t - 1, answer=True),
    "run": lambda s: s.ran(),
    "refuse": lambda s: _refused(s, "k"),
    "refuse-other": lambda s: _refused(s, "other"),
    "call": lambda s: s.event("try", op="op", mode="race", uid="k", key="k"),
    "accept": lambda s: s.event("ack", op="op", made=[["k", A, True]]),
}


@pytest.mark.parametrize(
    ("steps", "broken"),
    [
        ("cancel refuse", set()),
        ("cancel refuse revive run", set()),
        ("cancel revive refuse run", set()),  # the revival may not have committed yet
        ("cancel revive run refuse", {"I9"}),
        ("refuse cancel", {"I9"}),
        ("run refuse", {"I9"}),
        ("cancel refuse-other", {"I9"}),
        ("cancel call accept", {"I9"}),
        ("cancel call accept revive run", {"I9"}),
        ("call cancel accept", set()),
        ("cancel call revive accept run", set()),
    ],
)
def test_i9_requires_that_exactly_the_keys_of_canceled_tasks_are_refused(story, steps, broken):
    story.enqueued(key="k", uid="k")
    for step in steps.split():
        KEY_STEPS[step](story)
    assert story.broken() == broken


def test_i10_detects_a_claim_of_a_canceled_task(story):
    story.enqueued().changed("cancel", "CANCELED").event("cancel", id=A, began=story.t, answer="canceled")
    story.ran()
    assert "I10" in story.broken()


def test_i10_detects_a_retry_after_a_cancel_request(story):
    story.enqueued().claimed().started().changed("cancel", "RUNNING", asked=True, newly_asked=True)
    story.event("cancel", id=A, began=story.t, answer="requested").ended(ok=False)
    story.settled(state="PENDING").ran()
    assert "I10" in story.broken()


def test_i10_detects_a_running_task_reported_as_finished(story):
    story.enqueued().claimed().started().event("cancel", id=A, began=story.t, answer="finished").ended().settled()
    assert story.broken() == {"I10"}


def test_i10_a_canceled_task_that_is_revived_may_run(story):
    story.enqueued().changed("cancel", "CANCELED").event("cancel", id=A, began=story.t, answer="canceled")
    story.changed("revive", "PENDING").event("revive", id=A, began=story.t, answer=True).ran()
    assert story.broken() == set()


def test_i11_detects_a_confirmed_revival_that_did_not_happen(story):
    story.enqueued().ran().event("revive", id=A, began=story.t, answer=True)
    assert story.broken() == {"I11"}


def test_i11_detects_an_unconfirmed_revival(story):
    story.enqueued().changed("cancel", "CANCELED").changed("revive", "PENDING").changed("cancel", "CANCELED")
    story.changed("revive", "PENDING").event("revive", id=A, began=story.t, answer=True).ran()
    assert story.broken() == {"I11"}


def ranked(story, *, urgent_is_claimed_first):
    """Two tasks wait, the second of a higher priority, and are claimed after some seconds."""
    story.enqueued(A).enqueued(B)
    story.rows[B] = story.rows[B]._replace(priority=5)
    story.t += 5
    return story.ran(B).ran(A) if urgent_is_claimed_first else story.ran(A).ran(B)


def test_i12_detects_an_overtaken_task(story):
    assert ranked(story, urgent_is_claimed_first=False).broken(order=1.5) == {"I12"}


def test_i12_allows_the_higher_priority_to_run_first(story):
    assert ranked(story, urgent_is_claimed_first=True).broken(order=1.5) == set()


def test_i13_detects_an_early_claim(story):
    story.enqueued().claimed(run_at=1000.0).started().ended().settled()
    assert story.broken() == {"I13"}


def test_i14_detects_a_slow_rescue(story):
    story.enqueued().claimed().started().fault("kill", WORKER)
    story.t += 30
    story.rescued().ran(pid=OTHER)
    assert story.broken() == {"I14"}


def test_i14_detects_a_slow_recovery_from_an_outage(story):
    story.enqueued().event("fault", kind="crash", down=True).event("heal", kind="crash", down=True)
    story.t += 30
    story.ran()
    assert story.broken() == {"I14"}


def test_i14_ignores_an_outage_without_waiting_tasks(story):
    story.event("fault", kind="crash", down=True).event("heal", kind="crash", down=True)
    story.t += 30
    assert story.enqueued().ran().broken() == set()


def test_i14_detects_a_slow_pickup_without_faults(story):
    story.enqueued()
    story.t += 30
    story.ran()
    assert story.broken(pickup=20.0) == {"I14"}
    assert story.broken() == set()


@pytest.mark.parametrize(
    ("enqueued", "before", "after", "is_reported"),
    [
        (10, 10, 10, False),
        (10, 10, 0, True),
        (10, 10, 8, True),
        (20, 10, 10, False),
        (10, 20, 10, False),
        (10, 20, 8, True),
    ],
    ids=["steady", "stopped", "slower", "overloaded", "caught up", "caught up and slower"],
)
def test_throughput_must_return_to_its_level_without_a_backlog(story, enqueued, before, after, is_reported):
    """The arguments are tasks per second: those enqueued, and those completed before and after the fault."""

    def times(rate, since, until):
        return [since + number / rate for number in range(rate * (until - since))]

    story.event("phase", phase="load")
    for number, t in enumerate(times(enqueued, 1, 60)):
        story.t = t
        story.enqueued(f"id-{number}")
    for number, t in enumerate(times(before, 20, 30) + times(after, 30, 60)):
        story.t = t - 1
        story.changed("settle", "COMPLETED", f"id-{number}")
    story.t = 29
    story.event("fault", kind="end sessions").event("heal", kind="end sessions")
    story.t = 59
    story.event("phase", phase="heal")
    assert ("throughput" in story.broken()) == is_reported


def test_i15_detects_an_unexpected_worker_exit(story):
    story.event("exit", slot="worker 0", pid=WORKER, code=1)
    assert story.broken() == {"I15"}


def test_i15_allows_the_exit_of_a_killed_worker(story):
    story.fault("kill", WORKER).event("exit", slot="worker 0", pid=WORKER, code=-9)
    assert story.broken() == set()


def test_i19_detects_a_nonzero_exit_code_after_sigterm(story):
    story.fault("term", WORKER).event("exit", slot="worker 0", pid=WORKER, code=1)
    assert story.broken() == {"I19"}


def test_i19_detects_a_slow_shutdown(story):
    story.fault("term", WORKER)
    story.t += 30
    story.event("exit", slot="worker 0", pid=WORKER, code=0)
    assert story.broken() == {"I19"}


def test_i18_detects_too_many_sessions(story):
    story.event("sample", sessions=301)
    assert story.broken(sessions=300) == {"I18"}


def test_i20_detects_missing_or_extra_effects(story):
    story.enqueued(function="app.effect").ran()
    assert story.broken() == {"I20"}
    story.effects = [(A, 1)]
    assert story.broken() == set()
    story.effects = [(A, 1), (A, 1)]
    assert story.broken() == {"I20"}
    story.effects = [(A, 2)]
    assert story.broken() == {"I20"}


def test_detects_a_language_that_leaks_into_another_run(story):
    story.enqueued().claimed().started(lang="fr").ended().settled()
    assert story.broken() == {"clean"}
