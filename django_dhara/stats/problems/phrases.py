"""Phrases that the sentences of several problems share."""

from __future__ import annotations

from collections.abc import Sequence

from django.utils.translation import gettext as _

from django_dhara.stats.aggregates import Range


def join_names(names: Sequence[str]) -> str:
    """Join the first three names, and append "and others" if there are more."""
    text = ", ".join(names[:3])
    return _("%s and others") % text if len(names) > 3 else text


def describe_range(range_: Range) -> str:
    """Return a phrase for the period, such as "the last hour", for use in a sentence."""
    return {
        "5m": _("the last 5 minutes"),
        "1h": _("the last hour"),
        "24h": _("the last 24 hours"),
        "7d": _("the last 7 days"),
    }[range_.name]
