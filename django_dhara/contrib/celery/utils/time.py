"""The delay of `retry_backoff`."""

from random import randint


def get_exponential_backoff_interval(factor: int, retries: int, maximum: int, full_jitter: bool = False) -> int:
    """Seconds that double with each retry, from `factor` to `maximum`. With jitter, any number up to these."""
    longest: int = max(min(factor * 2**retries, maximum), 0)
    return randint(0, longest) if full_jitter else longest
