"""One run of one profile, from its seed to its verdict."""

import gc
import os
import shutil
import tempfile
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path

from benchmarks import machine
from tests.chaos.checker import Verdict
from tests.chaos.cluster.node import program
from tests.chaos.cluster.stage import ClusterStage
from tests.chaos.mixed.stage import MixedStage
from tests.chaos.plan import Plan
from tests.chaos.profiles import Profile
from tests.chaos.stage import Stage

#: The fraction of a poison run that has no poison tasks yet, as a baseline.
CALM = 0.4
#: The rules tell processes apart by their ids, so none may be used twice. The mixed profile uses about 3,000 a minute,
#: because each thread takes one too.
PIDS_PER_MINUTE = 5_000
PID_MAX = Path("/proc/sys/kernel/pid_max")


class NotInstalled(Exception):
    """This machine lacks a program or a setting that a run needs."""


@dataclass
class Result:
    """The parameters and the verdict of a run."""

    profile: Profile
    seed: int
    minutes: float
    verdict: Verdict
    folder: Path
    plant: str = ""
    #: The machine and the versions, in a line.
    on: str = ""

    def as_dict(self):
        verdict = self.verdict
        return {
            "profile": self.profile.name,
            "title": self.profile.title,
            "seed": self.seed,
            "minutes": self.minutes,
            "plant": self.plant,
            "on": self.on,
            "verdict": verdict.word,
            "violations": [[violation.rule, violation.text] for violation in verdict.violations],
            "hits": dict(verdict.hits),
            "missed": verdict.missed,
            **verdict.figures,
        }


def run(profile, *, seed, minutes, plant="", keep=None):
    """Run a profile and check it.

    Raises:
        NotInstalled: if a requirement of the profile is missing.

    Args:
        minutes: the duration of the load with faults, not counting healing and draining.
        plant: the name of a bug in `app/plants.py`.
        keep: a folder for the history and the logs. By default, they are kept only if the run does not pass.
    """
    missing = [name for name in profile.requires if program(name) is None]
    if profile.disk and os.geteuid() != 0:
        missing.append("root, to mount a disk")
    if PID_MAX.exists() and int(PID_MAX.read_text()) < minutes * PIDS_PER_MINUTE:
        missing.append(f"more process ids for {minutes:g} minutes (sysctl kernel.pid_max=4194304)")
    if missing:
        raise NotInstalled(f"profile {profile.name} needs {', '.join(missing)}")
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # each restarted worker would compile Django again
    base = Path(keep) if keep else None
    if base:
        base.mkdir(parents=True, exist_ok=True)
    folder = Path(tempfile.mkdtemp(prefix=f"chaos-{profile.name}-{seed}-", dir=base))
    calm = minutes * 60 * CALM if profile.is_poisoned else 0.0
    kind = ClusterStage if profile.drill else MixedStage if profile.is_mixed else Stage
    stage = kind(Plan(profile.name, seed, str(folder), plant, profile.lease, calm), profile, minutes)
    with stage.built():
        stage.play(minutes * 60)
        on = _described(stage.server.value("SHOW server_version"))
        with _without_gc():
            evidence = stage.evidence(stage.limits())
    with _without_gc():
        verdict = stage.check(evidence, stage.floors)
    if verdict.word == "pass" and not keep:
        shutil.rmtree(folder, ignore_errors=True)
    return Result(profile, seed, verdict.figures.get("minutes", minutes), verdict, folder, plant, on)


@contextmanager
def _without_gc():
    """Disable the garbage collector. Scanning millions of live events for cycles takes longer than checking them."""
    gc.disable()
    try:
        yield
    finally:
        gc.enable()


def _described(postgresql):
    found, versions = machine.describe(""), machine.versions(postgresql)
    software = ", ".join(f"{name} {version}" for name, version in versions.items())
    return f"{datetime.now(UTC).date()}: {found['cores']} cores of {found['cpu']}, {found['memory']}; {software}"
