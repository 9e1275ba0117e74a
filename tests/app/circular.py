"""One half of a circular import."""

from tests.app.circular_too import other

one = other
