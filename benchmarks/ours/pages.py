"""The program of W11: requests each page of the admin COUNT times, in one process and without a network.

bench_sent gets the seconds of each request by the number of its page, and bench_started those of the longest query of
the page.
"""

from __future__ import annotations

import os
import re
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from html import unescape
from typing import Any
from urllib.parse import urlencode

os.environ["DJANGO_SETTINGS_MODULE"] = "benchmarks.ours.admin_settings"

import django

django.setup()

from django.contrib.auth.models import User
from django.core.management import call_command
from django.db import connection
from django.test import Client

from benchmarks.workloads.pages import PAGES
from django_dhara import task
from django_dhara.admin.dead_letters.grouping import load_groups
from django_dhara.database import sql
from django_dhara.models import Task
from django_dhara.stats.aggregates import summarize_period

#: Warm-up requests for each page, which compile templates and prepare statements.
_UNMEASURED = 2


def ship(order_id: int, carrier: str = "DHL") -> None:
    """Stands for each of the functions in the table, so that the pages know the names of their parameters."""


def main(count: int) -> None:
    """Measure all pages."""
    call_command("migrate", verbosity=0)
    for number in range(30):
        task(name=f"shop.tasks.f{number}")(ship)
    while summarize_period(sql.on("default")):  # as workers do
        pass
    client = Client()
    client.force_login(User.objects.create_superuser("operator"))
    chosen = _chosen(client)
    for number, address in enumerate(PAGES.values()):
        for place in range(_UNMEASURED + count):
            with _longest_query() as longest:
                began = time.perf_counter()
                answer = client.get(address.format(**chosen))
                seconds = time.perf_counter() - began
            # A list that takes too long is stopped and redirects to itself. Its time shows that.
            if answer.status_code not in (200, 302):
                raise SystemExit(f"{address}: {answer.status_code}")
            if place >= _UNMEASURED:
                _keep("bench_sent", number, seconds)
                _keep("bench_started", number, max(longest))


def _chosen(client: Client) -> dict[str, object]:
    """The objects whose detail pages are requested."""
    return {
        "dead_task": Task.objects.filter(state="DEAD").values_list("pk", flat=True)[0],
        "group": urlencode(load_groups("default").groups[0].parameters),
        **{kind: _linked(client, kind) for kind in ("queue", "worker")},
    }


def _linked(client: Client, kind: str) -> str:
    """The last part of the first URL that a list links to."""
    page = client.get(f"/admin/dhara/{kind}/").content.decode()
    found = re.search(rf'href="/admin/dhara/{kind}/([^"]+/change/[^"]*)"', page)
    if found is None:
        raise SystemExit(f"the list of {kind}s leads to none")
    return unescape(found[1])


@contextmanager
def _longest_query() -> Iterator[list[float]]:
    taken = [0.0]

    def timed(execute: Callable[..., Any], *arguments: Any) -> Any:
        began = time.perf_counter()
        try:
            return execute(*arguments)
        finally:
            taken.append(time.perf_counter() - began)

    with connection.execute_wrapper(timed):
        yield taken


def _keep(table: str, number: int, seconds: float) -> None:
    with connection.cursor() as cursor:
        cursor.execute(f"INSERT INTO {table} VALUES (%s, %s)", [number, seconds])


if __name__ == "__main__":
    main(int(sys.argv[1]))
