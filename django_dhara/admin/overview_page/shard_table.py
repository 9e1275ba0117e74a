"""The table of all shards on the overview.

The shards are read at the same time, each on a thread and a connection of its own. The page waits for them only
briefly, so a shard that does not answer cannot keep the others from being shown.
"""

from __future__ import annotations

import threading
from collections.abc import Iterable, Mapping
from concurrent.futures import Future, wait
from time import monotonic
from typing import NamedTuple
from urllib.parse import urlencode

from django.db import Error, connections
from django.utils.safestring import SafeString
from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_dhara.admin import databases
from django_dhara.admin.links import link_or_text
from django_dhara.admin.overview_page.tables import Cell, Table
from django_dhara.admin.text import NAME_LENGTH, age_html, colored_label, format_name
from django_dhara.conf.shards import sharded_backends
from django_dhara.database.setup_errors import is_not_migrated
from django_dhara.humanize import format_capped_count, format_number, format_rate
from django_dhara.stats import overview_data
from django_dhara.stats.aggregates import RANGES
from django_dhara.stats.attention_items import CRITICAL
from django_dhara.stats.current import COUNT_LIMIT
from django_dhara.stats.overview_data import Overview
from django_dhara.tasks.shards import database_of
from django_dhara.telemetry import log_lines

#: How long a page waits for the shards.
WAIT_SECONDS = 2.0
#: How long the figures of a shard are reused, so that many open pages cost no more than one.
REUSE_SECONDS = 4.0


class Reading(NamedTuple):
    """What a shard has answered. Without an overview, `trouble` is the name of the error."""

    at: float
    overview: Overview | None = None
    trouble: str = ""
    is_not_migrated: bool = False


class _Read(Future[Reading]):
    def __init__(self) -> None:
        super().__init__()
        self.started_at = monotonic()


_lock = threading.Lock()
#: The latest read of each shard. No second one starts while it runs, so a frozen server holds only one thread.
_reads: dict[str, _Read] = {}


def read_shards() -> dict[str, Reading]:
    """Return the state of each shard that uses a database. A project without shards gets an empty dict."""
    shards = dict.fromkeys(shard for options in sharded_backends().values() for shard in options.shards)
    reads = {shard: _start_reading(shard) for shard in shards if database_of(shard) in databases.database_aliases()}
    # A read that is overdue already does not make each further page wait again.
    for read in reads.values():
        wait([read], max(read.started_at + WAIT_SECONDS - monotonic(), 0))
    return {
        shard: read.result() if read.done() else Reading(0, trouble="TimeoutError") for shard, read in reads.items()
    }


def _start_reading(shard: str) -> _Read:
    with _lock:
        read = _reads.get(shard)
        if read is None or (read.done() and (read.exception() or monotonic() > read.result().at + REUSE_SECONDS)):
            read = _reads[shard] = _Read()
            arguments = (read, shard, database_of(shard))
            threading.Thread(target=_read, args=arguments, name="dhara-overview", daemon=True).start()
        return read


def _read(read: _Read, shard: str, database: str) -> None:
    try:
        try:
            overview = overview_data.overview(database, shard, RANGES["5m"])
        finally:
            connections.close_all()
    except Error as error:
        log_lines.DATABASE_SKIPPED.log_throttled(shard, database=database, reason=error)
        read.set_result(Reading(monotonic(), trouble=type(error).__name__, is_not_migrated=is_not_migrated(error)))
    except Exception as error:  # noqa: BLE001 - the request that waits for this read raises it
        read.set_exception(error)
    else:
        read.set_result(Reading(monotonic(), overview))


def build_table(readings: Mapping[str, Reading], selected_database: str, time_range: str) -> Table:
    headers = [_("Shard"), _("Status"), _("Ready"), _("Oldest"), _("Running"), _("Dead"), _("Workers"), _("Runs/min")]
    kinds = ["dhara-first", "", "dhara-figure", *["dhara-figure dhara-spare"] * 5]
    rows = []
    for shard, reading in readings.items():
        name, database = format_name(shard, NAME_LENGTH), database_of(shard)
        query = urlencode({"range": time_range, databases.PARAMETER: database})
        first = link_or_text("" if database == selected_database else f"?{query}", name)
        values = [first, _status(reading.overview), *(_figures(reading.overview) if reading.overview else "–" * 6)]
        rows.append([Cell(*pair) for pair in zip(values, kinds, strict=True)])
    return Table("shards", _("All shards"), [Cell(*pair) for pair in zip(headers, kinds, strict=True)], rows, "")


def _status(overview: Overview | None) -> SafeString:
    if overview is None:
        return colored_label("dead", "!", _("Unavailable"))
    levels = [item.level for item in overview.attention if item.level != "notice"]
    if not levels:
        return colored_label("pending", "▲", _("Slow")) if overview.slow else colored_label("completed", "✓", _("OK"))
    text = ngettext("%s problem", "%s problems", len(levels)) % format_number(len(levels))
    return colored_label("dead", "!", text) if CRITICAL in levels else colored_label("pending", "▲", text)


def _figures(overview: Overview) -> Iterable[SafeString | str]:
    counts, history, since = overview.status_counts, overview.past, overview.ready_since
    ready, running, dead = (
        format_capped_count(getattr(counts, name), COUNT_LIMIT) if counts else "–"
        for name in ("ready", "running", "dead")
    )
    workers = "–" if overview.workers is None else format_number(len(overview.alive))
    rate = format_rate(history.per_minute(history.total)) if history else "–"
    return ready, age_html(since, overview.now), running, dead, workers, rate
