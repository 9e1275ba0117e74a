"""Collected calls: `Collect` and `collect()`."""
