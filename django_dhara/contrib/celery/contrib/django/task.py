"""The base that Celery recommends for the task classes of Django projects."""

from django_dhara.contrib.celery.app.task import Task

#: Every task has `delay_on_commit` and `apply_async_on_commit`.
DjangoTask = Task
