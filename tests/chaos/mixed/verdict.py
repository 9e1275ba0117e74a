"""Applies the rules of all capabilities to a run, and checks that each feature and each fault really occurred."""

from collections import Counter

from tests.chaos.checker import bounds, recovery, verdict
from tests.chaos.checker.evidence import Violation
from tests.chaos.mixed import catalog

catalog.load()

#: Occurrences that are expected in a minute, by name.
FLOORS = {name: floor for name, (_, floor) in catalog.OCCURRENCES.items() if floor}
#: The rules of the other profiles that need only the history of processes.
SHARED = (recovery.unasked_exits, bounds.sessions, bounds.memory)


def check(e, floors=None, only=None):
    """Like `checker.check`. `only` selects the rules of capabilities by their names."""
    violations = [violation for rule in SHARED for violation in rule(e)]
    for rule, name in catalog.RULES.items():
        if only is None or name in only:
            violations += [Violation(name, text, tuple(shown)) for text, *shown in rule(e)]
    return verdict.Verdict(violations, hits(e), floors or {}, _figures(e))


def hits(e):
    return verdict.hits(e) + Counter({name: count(e) for name, (count, _) in catalog.OCCURRENCES.items()})


def _figures(e):
    """The same figures as in other profiles, except for recovery times: limits and pauses delay tasks on purpose."""
    return verdict.figures(e, recovery.Recovery(type(e)())) | {
        "tasks": len(e.lives),
        "changes": len(e.versions),
        "states": dict(Counter(life[-1].state for life in e.lives.values())),
        "acknowledged": sum(len(event["made"]) for event in e.of("done")),
        "rolled back": sum(len(event["made"]) for event in e.of("undone")),
        "effects": len(e.noted("effect")),
    }
