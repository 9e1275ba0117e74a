"""How tests wait. A wait that runs out fails its test, and `diagnosis.py` adds what everything was doing then."""

from subprocess import TimeoutExpired
from time import monotonic, sleep

#: The limit of every wait, in seconds. It is generous, because it says nothing about speed: it only ends a test that
#: would hang. A shorter limit is an assertion, which belongs in a test with the marker `deadline`.
TIMEOUT = 60
#: A duration that no test waits for. Give it to a poll, a drain or a function that must not be what ends a wait.
NEVER = 10 * TIMEOUT
#: The seconds that a test of a deadline adds for statements and for waking processes.
SLACK = 1.0


class WaitExpired(Exception):
    """The event that a test has waited for has not happened in time."""


def until(condition, *, within=TIMEOUT, what="a condition", pause=None):
    """Poll `condition` until it returns a true value, and return that value."""
    began = monotonic()
    while not (answer := condition()):
        if (waited := monotonic() - began) >= within:
            raise WaitExpired(f"waited {within:g} s for {what}")
        sleep(pause or min(0.01 + waited / 50, 0.05))  # back off, to leave the CPU to other processes
    return answer


def for_as_long_as(seconds, condition):
    """Assert repeatedly, for `seconds`, that `condition` stays true."""
    deadline = monotonic() + seconds
    while monotonic() < deadline:
        assert condition()
        sleep(0.02)


def exit_code(process, *, within=TIMEOUT):
    """Wait for the end of a `subprocess.Popen`, and return its exit code."""
    try:
        return process.wait(within)
    except TimeoutExpired:
        raise WaitExpired(f"waited {within:g} s for the end of {process.args}") from None
