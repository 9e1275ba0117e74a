"""Rules about time, tested with real workers on a virtual clock; see `tests/support/stepped`."""
