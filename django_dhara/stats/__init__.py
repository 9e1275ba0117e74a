"""Records statistics about runs, and provides fast queries about the queue.

Tasks are processed normally even if statistics are unavailable. The overview, the doctor, the health check and the
metrics take every fact and threshold that they share from this package.

    record.py           counts each worker's runs and saves them by minute
    rollup.py           merges old rows into 15-minute rows, and later into two-hour rows
    histogram.py        histograms of durations, and their percentiles
    tally.py            the sums of a number of runs
    summaries.py        stores the sums of past periods
    aggregates.py       run statistics for a period
    current.py          the current state of tasks, workers and snapshots
    collected.py        the collected values that are not in a task yet
    survey.py           where to find those tasks under an old snapshot
    rules.py            the thresholds for queues, failing functions and leases
    schedules.py        the current state of schedules and topics, and their problems
    limit_backlog.py    the tasks that are held back by limits
    limits.py           the current state of limits, their keys and pauses
    held_problems.py    the rules for held tasks that need attention
    throttled.py        the functions that keep being throttled, and complete nothing
    breakers.py         the breakers that need attention, and the failures that they account for
    warned.py           the tasks that have recently got a warning
    failures.py         the errors of failed runs, and which of those runs count
    recovery.py         whether a failing function has recovered
    endings.py          how a problem has ended
    catalog.py          one record for each kind of problem
    problems/           the problems that need attention, most severe first
    attention_items.py  the class that represents one of these problems
    overview_data.py    combines all of the above for the overview page

The database computes the sums, in statements with a time limit of `LIMIT_SECONDS`.
"""
