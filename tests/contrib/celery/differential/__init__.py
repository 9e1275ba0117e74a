"""Tasks and cases that run on Celery and on Dhara alike. Only the processes of `test_differential` import them."""
