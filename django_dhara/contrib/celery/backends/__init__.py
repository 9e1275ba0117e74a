"""There is no separate result backend, because each result is stored in its task's row."""
