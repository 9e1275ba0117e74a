"""The other half of the circular import in circular.py."""

from tests.app.circular import one

other = one
