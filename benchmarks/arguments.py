"""Parses the command line. A wrong argument prints one line and exits with code 2."""

from __future__ import annotations

import argparse
import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import NoReturn, TypeVar

from benchmarks import pairs
from benchmarks.contender import Contender
from benchmarks.environments import commit_of
from benchmarks.ours import BARE, OURS
from benchmarks.peers import PEERS
from benchmarks.workloads import WORKLOADS
from benchmarks.workloads.workload import SOAK_MINUTES, Scale, Workload

_Thing = TypeVar("_Thing")


@dataclass(frozen=True)
class Arguments:
    """The parsed arguments. `contenders` starts with django_dhara."""

    workloads: list[Workload]
    contenders: list[Contender]
    rounds: int
    scale: Scale
    keep: bool
    json: bool


def parse(words: Sequence[str] | None = None) -> Arguments:
    """Parse `words`, or by default the command line of the process.

    Raises:
        SystemExit: with code 2, after printing a line on stderr.
    """
    parser = _parser()
    given = parser.parse_args(words)
    try:
        commit = "" if given.against is None else commit_of(given.against)
        scale = Scale(given.quick, commit, tuple(given.only), given.minutes)
        workloads = _workloads(given.workloads, scale)
        others = [_earlier(commit)] if commit else [BARE, *_peers("all" if given.peers is None else given.peers)]
    except ValueError as error:
        parser.error(str(error))
    if given.rounds < 1:
        parser.error(f"--rounds must be at least 1, not {given.rounds}")
    if not 0 < given.minutes < math.inf:
        parser.error(f"--minutes must be a positive number, not {given.minutes:g}")
    is_complete = not given.only and given.minutes >= SOAK_MINUTES
    keep = not (given.quick or commit) and (is_complete if given.keep is None else given.keep)
    return Arguments(workloads, [OURS, *others], 1 if given.quick else given.rounds, scale, keep, given.json)


class _Parser(argparse.ArgumentParser):
    def error(self, message: str) -> NoReturn:
        self.exit(2, f"benchmarks: {message}\n")


def _parser() -> argparse.ArgumentParser:
    parser = _Parser(
        prog="python -m benchmarks",
        description="Measure django_dhara and other queues in turns, on one server.",
        epilog="Exit code: 0, or 1 if a contender failed, or 2 for a wrong argument. Missed targets do not count.",
    )
    known = ", ".join(WORKLOADS)
    parser.add_argument("workloads", nargs="+", metavar="WORKLOAD", help=f"all, or some of {known}")
    peers = ",".join(peer.name for peer in PEERS)
    beside = parser.add_mutually_exclusive_group()
    beside.add_argument("--peers", metavar="NAMES", help=f"all, none, or some of {peers}; default: all")
    beside.add_argument(
        "--against", metavar="COMMIT", help="compare with that commit instead of the peers; not recorded"
    )
    parser.add_argument(
        "--only", nargs="+", action="extend", default=[], metavar="TEXT", help="only parts whose names contain it"
    )
    parser.add_argument("--keep", action=argparse.BooleanOptionalAction, help="record it; default: yes, without --only")
    parser.add_argument("--rounds", type=int, default=3, help="how often each is measured; default: 3")
    parser.add_argument("--quick", action="store_true", help="one round at a tenth of the size; not recorded")
    parser.add_argument("--minutes", type=float, default=SOAK_MINUTES, help="the length of W25; default: 60")
    parser.add_argument("--json", action="store_true", help="one JSON object on stdout, everything else on stderr")
    return parser


def _workloads(names: Sequence[str], scale: Scale) -> list[Workload]:
    known = {name: each for name, each in WORKLOADS.items() if each.paired or not scale.against}
    workloads = _chosen("workload for --against" if scale.against else "workload", names, known)
    workloads = [each for each in workloads if each.is_in_all or each.name in names]
    parts = [part for each in workloads for part in each.parts(scale) if part]
    for text in scale.only:
        if not any(text in part for part in parts):
            raise ValueError(f"no part has {text!r} in its name; there are: {'; '.join(parts) or 'none'}")
    return [each for each in workloads if any(map(scale.includes, each.parts(scale)))]


def _earlier(commit: str) -> Contender:
    settings = "the package of that commit on its own migrations; the same driver and settings"
    return replace(OURS, name=pairs.row_at(OURS.name, commit), commit=commit, settings=settings)


def _peers(names: str) -> list[Contender]:
    known = {peer.name: peer for peer in PEERS}
    return [] if names == "none" else _chosen("peer", names.split(","), known, or_none=True)


def _chosen(kind: str, names: Sequence[str], known: dict[str, _Thing], *, or_none: bool = False) -> list[_Thing]:
    """The items with these names, each once, in the order of `known`."""
    for name in names:
        if name != "all" and name not in known:
            also = ["all", *(["none"] if or_none else [])]
            raise ValueError(f"unknown {kind} {name!r}; there are: {', '.join([*known, *also])}")
    return list(known.values()) if "all" in names else [thing for name, thing in known.items() if name in names]
