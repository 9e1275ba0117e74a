"""Measures what a light, steady load costs the server, with alerts and metrics on as in production."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from benchmarks import usage
from benchmarks.measure import percentile
from benchmarks.process import Process, wait_until
from benchmarks.trial import OnProgress, Trial, no_progress
from benchmarks.workloads.workload import Outcome

#: The workload to name in `Lane.trial()`, so that the workers check for alerts.
OBSERVED = "observed"
PER_SECOND = 20
WAITS = "SELECT extract(epoch FROM attempted_at - enqueued_at)::float8 * 1000 FROM dhara_task"
_SCRAPE_SECONDS, _MAX_SECONDS = 15.0, 3600.0


@contextmanager
def steady_load(trial: Trial, workers: Sequence[Process]) -> Iterator[list[Process]]:
    """Enqueue tasks and read the metrics during the block, which receives all processes."""
    with trial.start("pace", _MAX_SECONDS, PER_SECOND) as feeder, trial.start("scrape", _SCRAPE_SECONDS) as scraper:
        yield [*workers, feeder, scraper]


def measure_window(trial: Trial, processes: Sequence[Process], seconds: float, on_progress: OnProgress) -> Outcome:
    """Measure the server time and the waits of the next `seconds`, or at least of one scrape's interval."""
    before, began = trial.usage(), time.time()
    watch(processes, max(seconds, _SCRAPE_SECONDS), on_progress)
    used, ended = usage.between(before, trial.usage()), time.time()
    in_window = f"enqueued_at BETWEEN to_timestamp({began}) AND to_timestamp({ended})"
    unfinished = f"SELECT count(*) FROM dhara_task WHERE {in_window} AND finished_at IS NULL"
    trial.drain(processes, no_progress, lambda: trial.number(unfinished))
    figures = {
        "server": sum(each.ms for each in used) / 1000 / (ended - began) * 100,
        "p99": percentile((wait for (wait,) in trial.query(f"{WAITS} WHERE {in_window}")), 99),
        "unread": trial.number(f"SELECT count(*) FROM bench_timed WHERE seconds BETWEEN {began} AND {ended}"),
    }
    costliest = [[each.name, each.calls, each.ms / each.calls, each.buffers / each.calls] for each in used[:10]]
    return Outcome(figures, {"statements": costliest})


def watch(processes: Sequence[Process], seconds: float, on_progress: OnProgress = no_progress) -> None:
    """Let this time pass, and check that the processes keep running."""
    began = time.monotonic()
    while (passed := time.monotonic() - began) < seconds:
        on_progress(passed / seconds)
        wait_until(began + min(passed + 1, seconds))
        for process in processes:
            process.check()
