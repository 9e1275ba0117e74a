"""The window sizes, color schemes and Content Security Policy with which pages are rendered."""

import pytest
from django.conf import settings

WIDE, NARROW = {"width": 1280, "height": 900}, {"width": 390, "height": 844}
SLOW = pytest.mark.slow
#: The size decides the layout and the scheme decides the colors. A narrow window reveals most problems.
LOOKS = [
    pytest.param(NARROW, "light", id="narrow-light"),
    pytest.param(WIDE, "dark", id="wide-dark", marks=SLOW),
]
#: Nothing but our own files: no inline script or style, no other host.
POLICY = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; form-action 'self'; "
    "connect-src 'self'"
)


def current_policy():
    """The strict policy, unless a test has set another one."""
    return getattr(settings, "BROWSER_POLICY", POLICY)
