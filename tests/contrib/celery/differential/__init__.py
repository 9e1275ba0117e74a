"""Tasks and cases that run on both Celery and Dhara. Only the subprocesses of `test_differential` import them."""
