"""There is no result backend: a result is in the row of its task."""
