"""The parts of `celery.contrib` that projects commonly import."""
