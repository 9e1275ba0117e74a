"""Limits: their declarations in code, operators' overrides, and the state that workers keep for each key.

Overrides and keys have separate tables. Operators write overrides in transactions that may be long, and workers only
read them, so a worker never has to wait for a web request.
"""

from __future__ import annotations

from django.db import models
from django.db.models import Q
from django.db.models.functions import Now

from django_dhara.models.bounds import MAX_COUNT, readable

#: The SQL condition of `Override.objects.paused()`, for statements that the ORM cannot write.
PAUSED = "paused_at IS NOT NULL AND coalesce(paused_until > statement_timestamp(), true)"


class Limit(models.Model):
    """A limit or a rate, as declared by one version of the code. `limits/rules.py` decides which version applies."""

    id = models.BigAutoField(primary_key=True)
    backend = models.CharField()
    name = models.CharField()
    rule = models.JSONField(help_text="Its number and options.")
    functions = models.JSONField(default=list, help_text="The paths of the functions that have it.")
    workers = models.JSONField(default=list, help_text="The ids of the workers whose code has this rule.")
    since = models.DateTimeField(db_default=Now(), help_text="Since when there are such workers, without a break.")
    kept_until = models.DateTimeField()

    class Meta:
        db_table = "dhara_limit"
        permissions = (("pause_limit", "Can pause and resume functions, limits and keys"),)
        constraints = (
            models.UniqueConstraint(name="dhara_limit_rule", fields=("backend", "name", "rule")),
            readable("dhara_limit_times", "since", "kept_until"),
        )

    def __str__(self) -> str:
        return self.name


class OverrideQuerySet(models.QuerySet["Override"]):
    def paused(self) -> OverrideQuerySet:
        return self.filter(Q(paused_until=None) | Q(paused_until__gt=Now()), paused_at__isnull=False)


class Override(models.Model):
    """An operator's change: a different number or a pause for a limit or one of its keys, or a pause for a function."""

    id = models.BigAutoField(primary_key=True)
    backend = models.CharField()
    is_function = models.BooleanField(db_default=False)
    name = models.CharField(help_text="The name of the limit, or the path of the function.")
    value = models.CharField(db_default="", help_text="The value of one key; empty: the whole limit.")
    number = models.IntegerField(null=True, help_text="In place of the number in the code.")
    paused_at = models.DateTimeField(null=True)
    paused_until = models.DateTimeField(null=True, help_text="Empty: until somebody resumes it.")
    reason = models.CharField(db_default="", help_text="Why it is paused.")

    objects = OverrideQuerySet.as_manager()

    class Meta:
        db_table = "dhara_override"
        default_permissions = ()
        constraints = (
            models.UniqueConstraint(name="dhara_override_key", fields=("backend", "is_function", "name", "value")),
            models.CheckConstraint(name="dhara_override_number", condition=Q(number__range=(1, MAX_COUNT))),
            readable("dhara_override_times", "paused_at", "paused_until"),
        )

    def __str__(self) -> str:
        return f"{self.name} {self.value}".strip()


class LimitKey(models.Model):
    """The state of a recently used limit key. Slots in use are not stored here, but counted in the task table."""

    pk = models.CompositePrimaryKey("key", "backend")
    key = models.CharField(help_text="See `limiting/lines.py`.")
    backend = models.CharField()
    stamp = models.UUIDField(help_text="New after each change; see `lifecycle/take.py`.")
    tokens = models.FloatField(null=True, help_text="Of a rate, at `counted_at`. Empty: as many as it can have.")
    counted_at = models.DateTimeField(db_default=Now())
    throttled_until = models.DateTimeField(null=True)
    kept_until = models.DateTimeField()

    class Meta:
        db_table = "dhara_limit_key"
        default_permissions = ()
        constraints = (readable("dhara_limit_key_times", "counted_at", "throttled_until", "kept_until"),)

    def __str__(self) -> str:
        return self.key
