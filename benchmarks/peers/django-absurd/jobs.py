"""The task of W22."""

import harness
from django.tasks import task
from django_absurd import get_absurd_context


@task
def steps(i):
    """Run the steps of W22."""
    context = get_absurd_context()
    for number in range(harness.STEPS):
        context.step(str(number), lambda number=number: number)
