"""Describes the active language and time zone as JSON, and activates them again."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from datetime import datetime, timedelta, tzinfo
from datetime import timezone as fixed_timezone
from typing import Any
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from django.conf import settings
from django.utils import timezone, translation

from django_dhara.errors import PayloadError

#: The metadata entry that has a task's locale.
KEY = "dhara.locale"
LANGUAGE, TIME_ZONE = "language", "time_zone"


def describe() -> dict[str, str | None]:
    """Return the active language and time zone, each only if it differs from the site's.

    Raises:
        PayloadError: a worker could not restore the time zone.
    """
    locale: dict[str, str | None] = {}
    if (language := translation.get_language()) != settings.LANGUAGE_CODE:
        locale[LANGUAGE] = language  # None if translations are turned off
    zone = timezone.get_current_timezone()
    if zone is not timezone.get_default_timezone() and (name := _name_of(zone)) != settings.TIME_ZONE:
        locale[TIME_ZONE] = name
    return locale


def _name_of(zone: tzinfo) -> str:
    if name := getattr(zone, "key", None) or getattr(zone, "zone", None):  # from zoneinfo, or from pytz
        try:
            return ZoneInfo(name).key
        except ZoneInfoNotFoundError:
            raise PayloadError(f"Python does not know the active time zone {name!r}. Install tzdata.") from None
    if zone.utcoffset(None) is None:
        raise PayloadError(
            f"The active time zone {zone!r} cannot be passed to a task, because it has neither a name nor a fixed "
            "offset. Give timezone.activate() a name or a ZoneInfo."
        )
    return "UTC" if zone.tzname(None) == "UTC" else datetime.now(zone).strftime("%z")


@contextmanager
def override(locale: Mapping[str, Any]) -> Iterator[None]:
    """Activate what `describe()` has returned."""
    with ExitStack() as stack:
        if LANGUAGE in locale:
            stack.enter_context(translation.override(locale[LANGUAGE]))
        if TIME_ZONE in locale:
            stack.enter_context(timezone.override(_read_zone(locale[TIME_ZONE])))
        yield


def _read_zone(name: str | None) -> tzinfo | str | None:
    if name and name[0] in "+-":
        return fixed_timezone(datetime.strptime(name, "%z").utcoffset() or timedelta(0), name)
    return name
