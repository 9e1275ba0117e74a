"""The details that an edited argument keeps, and how a rejected edit is described."""

from datetime import UTC, datetime, timedelta, timezone
from zoneinfo import ZoneInfo

import pytest

from django_dhara.access.kept_fields import keep_details
from django_dhara.access.stored_call import describe_error
from django_dhara.compat import InvalidTask
from django_dhara.errors import PayloadError

PARIS, ROME, PLUS_ONE = ZoneInfo("Europe/Paris"), ZoneInfo("Europe/Rome"), timezone(timedelta(hours=1))


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [(PARIS, PLUS_ONE, PARIS), (PARIS, UTC, UTC), (PARIS, ROME, ROME), (PARIS, None, None), (None, UTC, UTC)],
)
def test_an_edited_time_gets_its_old_zone_only_if_it_has_the_same_offset_and_names_no_zone(old, new, expected):
    edited = keep_details(datetime(2030, 1, 2, 9, tzinfo=new), datetime(2030, 1, 1, tzinfo=old))
    assert (edited.day, edited.hour, edited.tzinfo) == (2, 9, expected)


def test_only_an_error_from_other_code_is_described_with_its_class():
    errors = [PayloadError("Too large."), InvalidTask("No such queue."), KeyError("price")]
    assert [*map(describe_error, errors)] == ["Too large.", "No such queue.", "KeyError: 'price'"]
