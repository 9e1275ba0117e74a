"""A large job is canceled while real workers are still splitting it."""

from collections import Counter
from time import monotonic

import pytest
from django.db import transaction

from django_dhara import cancel, chain, revive
from django_dhara.models import Task
from tests.app import large_jobs as app
from tests.app.jobs import part as assemble
from tests.support.polling import TIMEOUT, until

pytestmark = pytest.mark.thorough

#: The number of parts that each splitter adds.
SIZE = 100
both_splitters = pytest.mark.parametrize("is_atomic", [False, True], ids=["plain", "atomic"])


def tasks_of(*functions):
    return Task.objects.filter(function__in=[function.module_path for function in functions])


def count_parts():
    return Counter(tasks_of(app.part, app.limited_part).values_list("state", flat=True))


def start_splitting(crew, folder, parts, is_atomic):
    """Return a job once half of its splitters have completed, and two others and a part are waiting for the gate."""
    for flags in (), ("--processes", "1"):
        crew.start(*flags, "--concurrency", "8")
    job = chain(app.start.bind(str(folder), parts // SIZE, SIZE, is_atomic), assemble.bind())
    until(lambda: all((folder / name).exists() for name in ("before", "after", "part")))
    completed = tasks_of(app.split, app.split_atomically).filter(state="COMPLETED")
    until(lambda: completed.count() >= parts // SIZE // 2)
    return job


def finish(folder):
    (folder / "gate").touch()
    until(lambda: not Task.objects.filter(finished_at=None).exists(), within=3 * TIMEOUT, pause=0.1)
    assert not Task.objects.exclude(lost=0).exists()


@both_splitters
@pytest.mark.parametrize("parts", [1_000, pytest.param(10_000, marks=pytest.mark.slow)])
def test_a_job_that_is_canceled_while_it_splits_ends_and_can_be_revived(crew, tmp_path, parts, is_atomic):
    job = start_splitting(crew, tmp_path, parts, is_atomic)
    assert cancel(job) == "canceled"
    asked = Task.objects.filter(lease__gt=0).exclude(cancel_requested_at=None).exclude(state="COMPLETED")
    assert {*asked.values_list("payload__args__1", flat=True)} >= {app.WAITS_BEFORE, app.WAITS_AFTER, app.PARTS_WAIT}
    finish(tmp_path)
    assert count_parts()["CANCELED"] >= SIZE // 10 - 2  # at least those that the limit has held back
    assert not tasks_of(app.part, app.limited_part).filter(payload__args__1=app.WAITS_BEFORE, lease__gt=0).exists()
    assert revive(job)
    finish(tmp_path)
    assert count_parts() == {"COMPLETED": parts}
    assert crew.database.states() == {"COMPLETED"}


@pytest.mark.deadline
@pytest.mark.lease(3)
@both_splitters
def test_no_part_starts_later_than_two_seconds_after_the_cancellation(crew, tmp_path, is_atomic):
    job, commits = start_splitting(crew, tmp_path, 10_000, is_atomic), []
    with transaction.atomic():
        transaction.on_commit(lambda: commits.append(monotonic()))
        cancel(job)
    until(lambda: monotonic() > commits[0] + 2)  # now any part that the gate has held back would be too late
    finish(tmp_path)
    latest = max(map(float, (tmp_path / "starts").read_text().split())) - commits[0]
    assert latest < 2
    assert count_parts()["CANCELED"]
