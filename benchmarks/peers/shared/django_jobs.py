"""The functions, as tasks of Django."""

import time

import harness
from django.tasks import task


@task
def noop(i):
    """Do nothing."""


@task
def sleep(i):
    """Simulate I/O."""
    time.sleep(harness.nap(i))


@task
def hold(i):
    """Hold a slot, once."""
    time.sleep(harness.hold(i))


@task
def stamp(i):
    """Record the start time."""
    harness.stamp(i)
