"""Generates the figures in README.md from the recorded runs.

`python -m tests.chaos --record` appends a line of JSON to `results.jsonl` for each run, and updates the page. A failed
run stays there until its bug is fixed. The commit that removes the line must say so.
"""

import json
import re
from collections import Counter, defaultdict
from pathlib import Path

from tests.chaos.checker.recovery import percentile
from tests.chaos.mixed.verdict import FLOORS
from tests.chaos.profiles import PROFILES

HERE = Path(__file__).parent
RECORDS = HERE / "results.jsonl"
PAGE = HERE / "README.md"

#: The codes of the faults and events that are counted, and their descriptions.
FAULTS = {
    "F1": "worker or child process killed while running a task",
    "F2": "late write of a run that had lost its task, refused",
    "F3": "worker starved of CPU time",
    "F4": "server crashed",
    "F5": "fault that ended one or more sessions",
    "F5c": "session of the settle thread ended in mid-statement",
    "F6": "failover to a standby",
    "F7": "PgBouncer restarted or paused",
    "F8": "network cut, slow, refusing connections or silent",
    "F9": "disk full",
    "F10": "worker with a wrong clock",
    "F10s": "clock of the server set forward by an hour",
    "F11": "connection slots used up",
    "F12": "statement, lock or idle timeout hit",
    "F13": "old snapshot held",
    "F13p": "prepared transaction held",
    "F13s": "unread replication slot, WAL kept",
    "F14": "table locked",
    "F15": "notification queue blocked by a listener",
    "F16": "worker stopped by SIGTERM, exit code 0",
    "F18": "function that misbehaves",
    "F20": "slow writes and checkpoints",
    "clerk": "100 or more outcomes written at once, by the settle thread",
    "refused atomic": "`atomic=True` tasks DEAD above READ COMMITTED, as dhara.E009 says",
    "undone": "claim that was not durable, undone by a crash",
    "undone atomic": "... of a task with `atomic=True`",
    "undone once": "... of a task with `max_attempts=1`",
    "reclaimed": "... repeated by its worker",
    "ran twice": "... not repeated in time, so that the function started twice",
    "cancels": "cancel that took effect",
    "released": "task released after the tasks that it waited for",
    "racers": "enqueue whose idempotency key was taken",
}
TIMES = {
    "death": "from the kill of a worker until its tasks can be claimed (lease 2 s)",
    "outage": "from the return of the database until the first claim",
    "throughput": "from the return of the database until 90 % of the earlier throughput",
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
    return head + begin + figures() + end + tail


def figures():
    """The generated part of the page."""
    runs = [json.loads(line) for line in RECORDS.read_text(encoding="utf-8").splitlines()]
    blocks = [_summary(runs), _machines(runs), _profiles(runs), _targets(runs), _faults(runs), _mixed(runs)]
    blocks += [_recoveries(runs), _waits(runs), _endurance(runs), _drills(runs)]
    return "\n\n".join(filter(None, blocks))


def _summary(runs):
    tasks, minutes = sum(run["tasks"] for run in runs), sum(run["minutes"] for run in runs)
    violations = sum(len(run["violations"]) for run in runs)
    vacuous = sum(run["verdict"] == "VACUOUS" for run in runs)
    return (
        f"**{violations} violations** in {tasks:,} tasks, {len(runs)} runs, {minutes:,.0f} minutes under faults. "
        f"Runs with too few faults to prove anything: {vacuous}."
    )


def _targets(runs):
    """The targets for an overnight run, and the recorded counts. After a violation, no failure rates are given."""
    failed = any(run["violations"] for run in runs)
    rows = ["| trials | target | recorded | failure rate is below, % |", "|---|--:|--:|--:|"]
    for what, wanted, count in TARGETS:
        if n := count(runs):
            rows.append(f"| {what} | {wanted:,} | {n:,} | {'see above' if failed else f'{300 / n:.2g}'} |")
    return "\n".join(rows)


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
    ("... of them LISTEN sessions, without a lost wake-up", 100, _listeners),
    ("enqueues whose idempotency key was taken", 100_000, _hits("racers")),
    ("cancels", 20_000, _hits("cancels")),
    ("workers stopped by SIGTERM, exit code 0", 500, _hits("F16")),
)


def _profiles(runs):
    rows = ["| profile | faults and load | runs | minutes | tasks | violations |", "|---|---|--:|--:|--:|--:|"]
    for name in sorted({run["profile"] for run in runs}):
        mine = [run for run in runs if run["profile"] == name]
        rows.append(
            f"| {name} | {PROFILES[name].title} | {len(mine)} | {sum(run['minutes'] for run in mine):g} "
            f"| {sum(run['tasks'] for run in mine):,} | {sum(len(run['violations']) for run in mine)} |"
        )
    return "\n".join(rows)


def _faults(runs):
    hits = sum((Counter(run["hits"]) for run in runs), Counter())
    rows = ["| fault or event | count |", "|---|--:|"]
    rows += [f"| {what} ({code}) | {hits[code]:,} |" for code, what in FAULTS.items() if hits[code]]
    return "\n".join(rows)


def _mixed(runs):
    hits = sum((Counter(run["hits"]) for run in runs if PROFILES[run["profile"]].is_mixed), Counter())
    rows = ["| in the mixed profile | count |", "|---|--:|"]
    rows += [f"| {name} | {f'{hits[name]:,}' if hits[name] else 'none recorded'} |" for name in FLOORS]
    return "\n".join(rows) if hits else ""


def _recoveries(runs):
    runs = [run for run in runs if PROFILES[run["profile"]].lease == 2]
    rows = ["| recovery time | n | p50 | p95 | max |", "|---|--:|--:|--:|--:|"]
    for name, what in TIMES.items():
        times = [seconds for run in runs for seconds in run["times"][name]]
        if times:
            found = " | ".join(f"{percentile(times, share):.1f} s" for share in (0.5, 0.95, 1.0))
            rows.append(f"| {what} | {len(times):,} | {found} |")
    return "\n".join(rows)


def _waits(runs):
    """Each kind of wait, from the latest run that measured it."""
    rows = ["| wait, in the latest run of its profile | n | p99 | max |", "|---|--:|--:|--:|"]
    for key, what in WAITS.items():
        for run in [run for run in runs if run.get(key)][-1:]:
            wait = run[key]
            rows.append(f"| {what} ({run['profile']}) | {wait['n']:,} | {wait['p99']} s | {wait['max']} s |")
    return "\n".join(rows)


#: The waits that some profiles measure, and their descriptions.
WAITS = {
    "calm": "of harmless tasks, without misbehaving functions",
    "poisoned": "of harmless tasks, with misbehaving functions",
    "handed back": "from the release by a stopping worker until the next claim",
}


def _endurance(runs):
    """The rate of the latest run of profile E, and the memory growth in the latest long run of each profile."""
    lines = [
        f"The latest run of profile E averaged {run['tasks'] / run['minutes'] / 60:,.0f} tasks per second."
        for run in runs
        if run["profile"] == "E"
    ][-1:]
    long_runs = {run["profile"]: run for run in runs if run["minutes"] >= 20 and run["megabytes an hour"]}
    for name, run in long_runs.items():
        growths = ", ".join(f"{growth:+.1f}" for growth in run["megabytes an hour"].values())
        lines.append(f"In the second half of a long run of profile {name}, the workers' memory grew by {growths} MB/h.")
    return "\n".join(lines)


def _drills(runs):
    """The range of each figure of each fault, over all recorded drills of a profile."""
    faults = defaultdict(list)
    for run in runs:
        for fault in run.get("drill", ()):
            faults[run["profile"], fault["fault"]].append(fault)
    rows = [f"| drill | fault | runs | {' | '.join(DRILLED.values())} |", f"|---|---|--:|{'--:|' * len(DRILLED)}"]
    for (name, fault), found in faults.items():
        ranges = (_range([each[key] for each in found]) for key in DRILLED)
        rows.append(f"| {name} | {fault} | {len(found)} | {' | '.join(ranges)} |")
    return "\n".join(rows) if faults else ""


def _range(values):
    known = sorted({value for value in values if value is not None})
    return " to ".join(map(str, dict.fromkeys([*known[:1], *known[-1:]])))


#: The figures of a drill's fault, and their headings.
DRILLED = {
    "promoted": "promoted after, s",
    "writable": "then first commit, s",
    "resumed": "then all workers, s",
    "tasks lost": "tasks lost",
    "runs undone": "runs undone",
    "slots repeated": "slots repeated",
}


def _machines(runs):
    """The dates, and each machine and version once. The records also have the commits."""
    dates, machines, software = [], [], []
    for run in runs:
        date, machine, versions = re.fullmatch(r"(\S+): (.*?); (.*)", run["on"]).groups()
        dates.append(date)
        machines.append(machine)
        software += re.sub(r" \(.*?\)", "", versions).split(", ")
    return (
        f"The runs were recorded from {min(dates)} to {max(dates)}, on {' and '.join(dict.fromkeys(machines))}.\n"
        f"Versions: {', '.join(sorted(set(software), key=str.lower))}."
    )
