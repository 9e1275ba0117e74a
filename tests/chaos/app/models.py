from django.db import models


class Effect(models.Model):
    """A row that an atomic function writes in the transaction that settles its task."""

    task_id = models.UUIDField()
    lease = models.BigIntegerField()


class Written(models.Model):
    """A row that a caller writes in the transaction in which it enqueues."""

    op = models.CharField(max_length=60)


class Tenant(models.Model):
    """A tenant of the mixed profile."""

    schema_name = models.CharField(max_length=60)
