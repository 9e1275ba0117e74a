"""Generates the figures in README.md from the recorded runs.

`python -m tests.chaos --record` appends a line of JSON to `results.jsonl` for each run, and updates the page. The file
is emptied before the runs for a release are recorded. If one fails, fix its cause, and record the whole set again.
"""

import json
import re
from pathlib import Path

from tests.chaos.checker.recovery import percentile
from tests.chaos.mixed.verdict import FLOORS
from tests.chaos.profiles import PROFILES

HERE = Path(__file__).parent
RECORDS = HERE / "results.jsonl"
PAGE = HERE / "README.md"

TIMES = {
    "death": "from the kill of a worker until its tasks can be claimed",
    "outage": "from the return of the database until the first claim",
}


def record(results):
    """Append runs to the records, and update the page."""
    with RECORDS.open("a", encoding="utf-8") as file:
        for result in results:
            file.write(json.dumps(result.as_dict()) + "\n")
    PAGE.write_text(page(PAGE.read_text(encoding="utf-8")), encoding="utf-8")


def page(text):
    """The text of the page, with the figures from the records."""
    head, begin, rest = text.partition("<!-- begin figures -->\n")
    _, end, tail = rest.partition("\n<!-- end figures -->")
    assert begin, "the page has no part for figures"
    assert end, "the part of the page for figures has no end"
    return head + begin + figures(load()) + end + tail


def load():
    """The recorded runs, oldest first."""
    return [json.loads(line) for line in RECORDS.read_text(encoding="utf-8").splitlines()]


def figures(runs):
    """The generated part of the page."""
    blocks = (_summary, _failures, _profiles, _targets, _recoveries, _memory, _drills, _losses)
    return "\n\n".join(filter(None, (block(runs) for block in blocks)))


def _summary(runs):
    tasks, minutes = sum(run["tasks"] for run in runs), sum(run["minutes"] for run in runs)
    violations = sum(len(run["violations"]) for run in runs)
    dates, machines = zip(*(re.match(r"(\S+): (.*?);", run["on"]).groups() for run in runs), strict=True)
    period = f"on {dates[0]}" if len(set(dates)) == 1 else f"from {min(dates)} to {max(dates)}"
    return (
        f"**{violations} violations** in {tasks:,} tasks, {len(runs)} runs, {minutes:,.0f} minutes under faults.\n"
        f"The runs were recorded {period}, on {' and '.join(dict.fromkeys(machines))}."
    )


def _failures(runs):
    """Each run that did not pass."""
    return "\n".join(
        f"- Profile {run['profile']}, seed {run['seed']}: {run['verdict']}" for run in runs if run["verdict"] != "pass"
    )


def _targets(runs):
    """The targets for an overnight run that have not been reached, and the features that no run has used."""
    missed = [f"- {what}: {count(runs):,} of {wanted:,}" for what, wanted, count in TARGETS if count(runs) < wanted]
    reached = (
        f"Together, the runs reach {len(TARGETS) - len(missed)} of the {len(TARGETS)} targets for an overnight run."
    )
    blocks = [f"{reached} They miss these:", "\n".join(missed)] if missed else [reached]
    mixed = [run for run in runs if PROFILES[run["profile"]].is_mixed]
    if unused := [name for name in FLOORS if not _hits(name)(mixed)]:
        blocks.append(f"No recorded run of the mixed profile includes: {', '.join(unused)}.")
    return "\n\n".join(blocks)


def _hits(*codes):
    return lambda runs: sum(run["hits"].get(code, 0) for run in runs for code in codes)


def _tasks(*, pressed):
    return lambda runs: sum(run["tasks"] for run in runs if (run["profile"] == "E") == pressed)


def _sessions(runs):
    """The sessions ended in all profiles. Those of profile L are all listeners."""
    return sum(run["hits"].get("sessions", 0) for run in runs)


def _listeners(runs):
    return sum(run["hits"].get("sessions", 0) for run in runs if run["profile"] == "L")


def _living(runs):
    return sum(run.get("lived", {}).get("n", 0) for run in runs)


#: The kind of trial, its target for an overnight run, and the function that counts it.
TARGETS = (
    ("tasks at 500/s or more (profile E)", 1_000_000, _tasks(pressed=True)),
    ("tasks in the other profiles", 200_000, _tasks(pressed=False)),
    ("kills while running a task", 1_000, _hits("F1")),
    ("late writes refused", 300, _hits("F2")),
    ("crashes of the server", 200, _hits("F4")),
    ("live runs that survived an outage of two leases or more", 300, _living),
    ("failovers", 50, _hits("F6")),
    ("sessions ended", 1_000, _sessions),
    ("LISTEN sessions ended without a lost wake-up", 100, _listeners),
    ("enqueues whose idempotency key was taken", 100_000, _hits("racers")),
    ("cancels", 20_000, _hits("cancels")),
    ("workers stopped by SIGTERM, exit code 0", 500, _hits("F16")),
)


def _profiles(runs):
    """The length of each profile, its tasks and its main faults, over all its runs."""
    rows = ["| profile | faults and load | minutes | tasks | kills | crashes |", "|---|---|--:|--:|--:|--:|"]
    for name in sorted({run["profile"] for run in runs}):
        own = [run for run in runs if run["profile"] == name]
        minutes, tasks = sum(run["minutes"] for run in own), sum(run["tasks"] for run in own)
        kills, crashes = (_hits(code)(own) or "" for code in ("F1", "F4"))
        rows.append(f"| {name} | {PROFILES[name].title} | {minutes:.0f} | {tasks:,} | {kills} | {crashes} |")
    return "\n".join(rows)


def _recoveries(runs):
    runs = [run for run in runs if PROFILES[run["profile"]].lease == 2]
    rows = ["| recovery with a lease of 2 s | p50, s | max, s |", "|---|--:|--:|"]
    for name, what in TIMES.items():
        if times := [seconds for run in runs for seconds in run["times"][name]]:
            rows.append(f"| {what} | {percentile(times, 0.5):.1f} | {max(times):.1f} |")
    return "\n".join(rows)


def _memory(runs):
    """The largest growth of a worker in the latest long run of each profile."""
    growths = {
        run["profile"]: max(run["megabytes an hour"].values())
        for run in runs
        if run["minutes"] >= 20 and run["megabytes an hour"]
    }
    found = " and ".join(f"{growth:.1f} MB/h ({name})" for name, growth in growths.items())
    return f"In the second half of the latest long runs, a worker's memory grew by up to {found}." if found else ""


def _latest_drills(runs):
    """The faults of the latest run of each drill."""
    return {run["profile"]: run["drill"] for run in runs if run.get("drill")}


def _drills(runs):
    """The longest times over the faults of each drill."""
    rows = [
        f"| {name} | {_longest(faults, 'promoted')} | {_longest(faults, 'resumed')} |"
        for name, faults in _latest_drills(runs).items()
    ]
    head = "| latest drill, slowest fault | s until the promotion | s more until all workers resume |"
    return "\n".join([head, "|---|--:|--:|", *rows]) if rows else ""


def _longest(faults, key):
    times = [fault[key] for fault in faults]
    return "never" if None in times else max(times)


def _losses(runs):
    """The faults of the latest drills that lost something."""
    drills = _latest_drills(runs)
    lines = [
        f"{name}, {fault['fault']}: " + ", ".join(f"{fault[key]} {key}" for key in LOSSES) + "."
        for name, faults in drills.items()
        for fault in faults
        if any(fault[key] for key in LOSSES)
    ]
    return " ".join([*lines, f"No {'other ' if lines else ''}fault lost anything."]) if drills else ""


#: What a fault of a drill can lose.
LOSSES = ("tasks lost", "runs undone", "slots repeated")
