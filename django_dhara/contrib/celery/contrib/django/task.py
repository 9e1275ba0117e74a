"""The task base class that Celery recommends for Django projects."""

from django_dhara.contrib.celery.app.task import Task

#: No subclass is needed, because `Task` already has `delay_on_commit` and `apply_async_on_commit`.
DjangoTask = Task
