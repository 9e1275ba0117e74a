"""The objects that faults act on, and the helpers with which they record what they did."""

from contextlib import contextmanager
from dataclasses import dataclass
from threading import Event
from typing import Any

FAULTS = {}


def fault(name):
    """Register a fault under a name. The function takes an `Arena` and a random generator."""

    def named(function):
        FAULTS[name] = function
        return function

    return named


@dataclass
class Arena:
    """The parts of a run that a fault can use.

    Args:
        ledger: records the events of faults.
        ends: set when the load is over, so that long faults can stop early.
        pair: the server and its standby.
    """

    plan: Any
    server: Any
    fleet: Any
    ledger: Any
    ends: Event
    proxy: Any = None
    pooler: Any = None
    pair: Any = None

    @contextmanager
    def during(self, kind, **fields):
        """Record the start and the end of a fault.

        Args:
            down: the database is unreachable for all processes.
            through_proxy: the database is unreachable through the proxy.
        """
        self.ledger.write("fault", kind=kind, **fields)
        try:
            yield
        finally:
            self.ledger.write("heal", kind=kind, **fields)

    def witness(self, code, **proof):
        """Record proof that a fault took effect."""
        self.ledger.write("witness", code=code, **proof)

    def pause(self, seconds):
        """Sleep during a fault, but stop early when the load ends."""
        self.ends.wait(seconds)
