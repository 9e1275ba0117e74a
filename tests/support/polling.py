"""How tests wait. A wait that runs out is the only failure that a busy machine may excuse; see `second_tries.py`."""

from subprocess import TimeoutExpired
from time import monotonic, sleep


class WaitExpired(Exception):
    """The harness has waited in vain. This is not an AssertionError, because those never get a second try."""


def until(condition, seconds=15.0, *, what="a condition", pause=None):
    """Poll `condition` until it returns a true value, and return that value."""
    began = monotonic()
    while not (answer := condition()):
        if (waited := monotonic() - began) >= seconds:
            raise WaitExpired(f"waited {seconds:g} s for {what}")
        sleep(pause or min(0.01 + waited / 50, 0.05))  # back off, to leave the CPU to other processes
    return answer


def for_as_long_as(seconds, condition):
    """Assert repeatedly, for `seconds`, that `condition` stays true."""
    deadline = monotonic() + seconds
    while monotonic() < deadline:
        assert condition()
        sleep(0.02)


def exit_code(process, seconds=15.0):
    """Wait for the end of a `subprocess.Popen`, and return its exit code."""
    try:
        return process.wait(seconds)
    except TimeoutExpired:
        raise WaitExpired(f"waited {seconds:g} s for the end of {process.args}") from None
