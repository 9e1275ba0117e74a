"""Models for limits: the rules declared in code, operators' overrides, and the state of each limit key.

Overrides and key state are stored in separate tables, so that a worker never has to wait for a lock held by a web
request. Operators may write overrides in long transactions, but workers only read that table.
"""

from __future__ import annotations

from django.db import models
from django.db.models import Q
from django.db.models.functions import Now

from django_dhara.models.bounds import MAX_COUNT, readable

#: The SQL condition of `Override.objects.paused()`, for use in raw SQL.
PAUSED = "paused_at IS NOT NULL AND coalesce(paused_until > statement_timestamp(), true)"


class Limit(models.Model):
    """A concurrency or rate limit, as declared by one version of the code.

    If several versions declare the same limit, `limits/rules.py` decides which one applies.
    """

    id = models.BigAutoField(primary_key=True)
    backend = models.CharField()
    name = models.CharField()
    rule = models.JSONField(help_text="The limit's value and options.")
    functions = models.JSONField(default=list, help_text="The dotted paths of the functions that use this limit.")
    workers = models.JSONField(default=list, help_text="The ids of the workers whose code declares this rule.")
    since = models.DateTimeField(
        db_default=Now(), help_text="When workers began declaring this rule without interruption."
    )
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
    """A manual override. It can change or pause a limit or a single limit key, or it can pause a function."""

    id = models.BigAutoField(primary_key=True)
    backend = models.CharField()
    is_function = models.BooleanField(db_default=False)
    name = models.CharField(help_text="The name of the limit, or the dotted path of the function.")
    value = models.CharField(
        db_default="", help_text="The key to override. If empty, the override applies to the whole limit."
    )
    number = models.IntegerField(null=True, help_text="Overrides the limit's value as declared in code.")
    paused_at = models.DateTimeField(null=True)
    paused_until = models.DateTimeField(
        null=True, help_text="When the pause ends. If null, the pause lasts until someone resumes manually."
    )
    reason = models.CharField(db_default="", help_text="The reason for the pause.")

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
    """The state of a recently used limit key.

    The number of running tasks for the key is not stored here. It is counted from the task table.
    """

    pk = models.CompositePrimaryKey("key", "backend")
    key = models.CharField(
        help_text="The name of the limit and the value of its `per` option, if any. See `limits/keys.py`."
    )
    backend = models.CharField()
    stamp = models.UUIDField(help_text="A version id for optimistic locking. It changes on every update.")
    tokens = models.FloatField(
        null=True, help_text="The number of tokens in the rate limit's bucket at `counted_at`, or null if it is full."
    )
    counted_at = models.DateTimeField(db_default=Now())
    throttled_until = models.DateTimeField(null=True)
    kept_until = models.DateTimeField()
    holders = models.BinaryField(
        null=True, help_text="A stamp, followed by the ids of the tasks that had a slot then. See `limits/holders.py`."
    )

    class Meta:
        db_table = "dhara_limit_key"
        default_permissions = ()
        constraints = (readable("dhara_limit_key_times", "counted_at", "throttled_until", "kept_until"),)

    def __str__(self) -> str:
        return self.key


class BreakerKey(models.Model):
    """The state of a breaker's key that has recently failed; see `limits/breakers.py`."""

    pk = models.CompositePrimaryKey("key", "backend")
    key = models.CharField()
    backend = models.CharField()
    version = models.BigIntegerField(help_text="It grows with every change, for optimistic locking.")
    streak = models.JSONField(help_text="The ids of the tasks that have failed since the last success, up to five.")
    failing_since = models.DateTimeField(null=True, help_text="When the first of them failed.")
    error_classes = models.JSONField(help_text="The dotted paths of the recent errors. The latest comes first.")
    fingerprint = models.CharField(help_text="The fingerprint of the latest error.")
    task_id = models.UUIDField(null=True, help_text="The task that had the latest error.")
    opened_at = models.DateTimeField(null=True, help_text="Null unless the key is open.")
    closed_at = models.DateTimeField(null=True, help_text="When the key last closed.")
    due_at = models.DateTimeField(null=True, help_text="When the next probe is due, or the next step of a recovery.")
    passed_probes = models.IntegerField(db_default=0, help_text="Probes since the last failure that stored a step.")
    failed_probes = models.IntegerField(null=True, help_text="Probes that have failed in a row, up to three.")
    permits = models.IntegerField(null=True, help_text="How many tasks may run at once until `recovers_until`.")
    recovers_until = models.DateTimeField(null=True)
    kept_until = models.DateTimeField()

    class Meta:
        db_table = "dhara_breaker"
        default_permissions = ()
        constraints = (
            readable(
                "dhara_breaker_times",
                *("failing_since", "opened_at", "closed_at", "due_at", "recovers_until", "kept_until"),
            ),
        )

    def __str__(self) -> str:
        return self.key
