"""Code shared by dhara_stats and dhara_top."""

from __future__ import annotations

import argparse

from django.core.management.base import CommandParser
from django.utils import timezone
from django.utils.translation import gettext as _

from django_dhara import stats
from django_dhara.management import flags
from django_dhara.stats import Overview

KEY_HELP = "q quits, r range"


def add_range(parser: CommandParser, *, default: str) -> None:
    """Add the --range option."""
    names = ", ".join(stats.RANGES)
    help_text = f"Period to show: {names}. Default: {default}."
    flags.add(parser, "--range", "DHARA_RANGE", help_text, read=_parse_range, default=default, metavar="RANGE")


def _parse_range(raw: str) -> stats.Range:
    if raw not in stats.RANGES:
        raise argparse.ArgumentTypeError(f"must be one of {', '.join(stats.RANGES)}, not {raw!r}")
    return stats.RANGES[raw]


def format_title(backend: str, overview: Overview) -> str:
    """Format the overview's title line, which shows the backend, the period and the current time."""
    now = timezone.localtime(overview.now) if timezone.is_aware(overview.now) else overview.now
    period = _("in %s") % stats.describe_range(overview.range)
    return f"dhara {backend}  {period}  {now:%Y-%m-%d %H:%M:%S}"
