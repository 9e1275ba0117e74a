"""The tasks of W28."""

import asyncio
import os

from benchmarks.peers.shared import harness, heavy_site
from django_dhara import task


@task
def collect(i):
    """Run a full garbage collection."""
    heavy_site.collect()


@task
async def linger(i):
    """Record the start time, and wait on the event loop."""
    await harness.astamp(i)
    await asyncio.sleep(float(os.environ["BENCH_SECONDS"]))
