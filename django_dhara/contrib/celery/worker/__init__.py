"""The parts of `celery.worker` that projects commonly import."""
