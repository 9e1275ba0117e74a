"""The faults: how each is injected and healed, and what proves that it took effect.

`FAULTS` maps names to functions. Each records a `fault` event, injects the fault, and records a `heal` event. If proof
is available at once, it also records a `witness` event with the fault's code. For the other faults, the history itself
is the proof (F1: a run that never ended; F2: a write that was refused).
"""

from tests.chaos.faults import batches, cluster, network, pressure, processes, server
from tests.chaos.faults.arena import FAULTS, Arena

__all__ = ["FAULTS", "Arena", "batches", "cluster", "network", "pressure", "processes", "server"]
