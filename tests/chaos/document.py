"""The figures of all recorded runs, and the part of README.md that is made of them.

A record is a line of JSON in `results.jsonl`: `python -m tests.chaos --record` appends one for each run and writes the
page anew. A run that failed stays, until its fault is mended and somebody removes the line and says so in the commit.
"""

import json
import re
from collections import Counter
from pathlib import Path

from tests.chaos.checker.recovery import percentile
from tests.chaos.mixed.verdict import FLOORS
from tests.chaos.profiles import PROFILES

HERE = Path(__file__).parent
RECORDS = HERE / "results.jsonl"
PAGE = HERE / "README.md"

#: Codes of the faults that have a witness, and what to call them.
FAULTS = {
    "F1": "worker or child process killed while running a task",
    "F2": "late write of a run that had lost its task, refused",
    "F3": "worker starved",
    "F4": "server crashed",
    "F5": "sessions ended",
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
    "released": "task released after those that it waited for",
    "racers": "enqueue whose idempotency key was taken",
}
TIMES = {
    "death": "from the kill of a worker until its tasks can be claimed (lease 2 s)",
    "outage": "from the return of the database until the first claim",
    "throughput": "from the return of the database until 90 % of the earlier throughput",
}


def record(results):
    """Append runs to the records, and write the page."""
    with RECORDS.open("a", encoding="utf-8") as file:
        for result in results:
            file.write(json.dumps(result.as_dict()) + "\n")
    PAGE.write_text(page(PAGE.read_text(encoding="utf-8")), encoding="utf-8")


def page(text):
    """The text of the page with its figures as the records have them."""
    head, begin, rest = text.partition("<!-- begin figures -->\n")
    _, end, tail = rest.partition("\n<!-- end figures -->")
    assert begin, "the page has no part for figures"
    assert end, "the part of the page for figures has no end"
    return head + begin + figures() + end + tail


def figures():
    """The generated part of the page."""
    runs = [json.loads(line) for line in RECORDS.read_text(encoding="utf-8").splitlines()]
    blocks = [_summary(runs), _targets(runs), _profiles(runs), _faults(runs), _recoveries(runs), _notes(runs)]
    blocks += [_mixed(runs), _machines(runs)]
    return "\n\n".join(filter(None, blocks))


def _summary(runs):
    tasks, minutes = sum(run["tasks"] for run in runs), sum(run["minutes"] for run in runs)
    violations = sum(len(run["violations"]) for run in runs)
    vacuous = sum(run["verdict"] == "VACUOUS" for run in runs)
    return (
        f"**{violations} violations** in {tasks:,} tasks, {len(runs)} runs, {minutes:,.0f} minutes under faults. "
        f"Runs whose faults hit too rarely to prove anything: {vacuous}."
    )


def _targets(runs):
    """What a whole night should have, and what was recorded. After a violation there are no rates."""
    failed = any(run["violations"] for run in runs)
    rows = ["| trials | wanted | recorded | failure rate below, in % |", "|---|--:|--:|--:|"]
    for what, wanted, count in TARGETS:
        if n := count(runs):
            rows.append(f"| {what} | {wanted:,} | {n:,} | {'see above' if failed else f'{300 / n:.2g}'} |")
    return "\n".join(rows)


def _hits(*codes):
    return lambda runs: sum(run["hits"].get(code, 0) for run in runs for code in codes)


def _tasks(*, pressed):
    return lambda runs: sum(run["tasks"] for run in runs if (run["profile"] == "E") == pressed)


def _sessions(runs):
    """Ended in all profiles; those of L are all listeners."""
    return sum(run["hits"].get("sessions", 0) for run in runs)


def _listeners(runs):
    return sum(run["hits"].get("sessions", 0) for run in runs if run["profile"] == "L")


def _living(runs):
    return sum(run.get("lived", {}).get("n", 0) for run in runs)


#: What, how many of it a night should have, and how many there were.
TARGETS = (
    ("tasks at 500/s or more (profile E)", 1_000_000, _tasks(pressed=True)),
    ("tasks in the other profiles", 200_000, _tasks(pressed=False)),
    ("kills while running a task", 1_000, _hits("F1")),
    ("late writes refused", 300, _hits("F2")),
    ("crashes of the server", 200, _hits("F4")),
    ("live runs kept over an outage of two leases or more", 300, _living),
    ("failovers", 50, _hits("F6")),
    ("sessions ended", 1_000, _sessions),
    ("... of LISTEN sessions, without a lost wake-up", 100, _listeners),
    ("enqueues whose idempotency key was taken", 100_000, _hits("racers")),
    ("cancels", 20_000, _hits("cancels")),
    ("workers stopped by SIGTERM, exit code 0", 500, _hits("F16")),
)


def _profiles(runs):
    rows = ["| profile | faults, load | runs | seeds | minutes | tasks | violations |", "|---|---|--:|---|--:|--:|--:|"]
    for name in dict.fromkeys(run["profile"] for run in runs):
        mine = [run for run in runs if run["profile"] == name]
        seeds = ", ".join(str(run["seed"]) for run in mine)
        rows.append(
            f"| {name} | {mine[-1]['title']} | {len(mine)} | {seeds} | {sum(run['minutes'] for run in mine):g} "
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
    rows = ["| in the mixed profile | count |", "|---|--:|", *(f"| {name} | {hits[name]:,} |" for name in FLOORS)]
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


def _notes(runs):
    """Figures of single runs."""
    lines = []
    for run in runs:
        name = f"{run['profile']}, seed {run['seed']}"
        if run["profile"] == "E":
            lines.append(f"{name}: {run['tasks'] / run['minutes'] / 60:,.0f} tasks a second")
        if run["minutes"] >= 20 and run["megabytes an hour"]:
            growths = ", ".join(f"{growth:+.1f}" for growth in run["megabytes an hour"].values())
            lines.append(f"{name}: memory growth of each worker in the last half of the run, in MB/h: {growths}")
        for key, what in SPREADS.items():
            if found := run.get(key):
                lines.append(f"{name}: {what}, n {found['n']:,}, p99 {found['p99']} s, max {found['max']} s")
    return "\n".join(f"- {line}" for line in lines)


#: Figures of a run that are told of each.
SPREADS = {
    "calm": "wait of harmless tasks without misbehaving ones",
    "poisoned": "... beside misbehaving ones",
    "handed back": "from the release by a stopping worker until the next claim",
}


def _machines(runs):
    """Each kind of machine and of software that the records come from, once; the commits are in the records."""
    lines = dict.fromkeys(re.sub(r" \([0-9a-f]+(-dirty)?\)", "", run["on"]) for run in runs)
    return "\n".join(f"- {line}" for line in lines)
