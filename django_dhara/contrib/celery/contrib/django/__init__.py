"""The parts of `celery.contrib.django` that projects commonly import."""
