"""The workloads, by name."""

from benchmarks.workloads.collected import W30, W31, W32
from benchmarks.workloads.costs import W26
from benchmarks.workloads.drain import W1, W5, W10
from benchmarks.workloads.durable import W22
from benchmarks.workloads.enqueue import W2, W3
from benchmarks.workloads.fleet import W20
from benchmarks.workloads.growth import W7
from benchmarks.workloads.heavy import W28
from benchmarks.workloads.limits import W13
from benchmarks.workloads.outage import W29
from benchmarks.workloads.pages import W11
from benchmarks.workloads.posts import W9
from benchmarks.workloads.quiet import W4, W6, W17
from benchmarks.workloads.real import W19
from benchmarks.workloads.snapshot import W8, W21
from benchmarks.workloads.soak import W25
from benchmarks.workloads.startup import W27
from benchmarks.workloads.survey import W33
from benchmarks.workloads.workload import Workload

_ALL = (
    W1, W2, W3, W4, W5, W6, W7, W8, W9, W10, W11, W13, W17, W19, W20, W21, W22, W25, W26, W27, W28,
    W29, W30, W31, W32, W33,
)  # fmt: skip
WORKLOADS: dict[str, Workload] = {each.name: each() for each in _ALL}
