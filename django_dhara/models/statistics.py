"""Aggregated statistics about finished runs. See the `stats` package."""

from __future__ import annotations

from django.db import models

from django_dhara.models.bounds import readable


class Aggregate(models.Model):
    """Statistics about the runs that finished in one time period, for one function in one queue."""

    id = models.BigAutoField(primary_key=True)
    backend = models.CharField()
    queue = models.CharField()
    function = models.CharField()
    completed = models.IntegerField(db_default=0)
    failed = models.IntegerField(db_default=0)
    dead = models.IntegerField(db_default=0)
    canceled = models.IntegerField(db_default=0)
    lost = models.IntegerField(db_default=0)
    snoozed = models.IntegerField(db_default=0)
    interrupted = models.IntegerField(db_default=0)
    run_seconds = models.FloatField(db_default=0.0)
    wait_seconds = models.FloatField(db_default=0.0)
    run_histogram = models.JSONField(default=dict)
    wait_histogram = models.JSONField(default=dict)

    class Meta:
        abstract = True


class Minute(Aggregate):
    """The statistics of one worker for one minute."""

    minute = models.DateTimeField()
    worker_id = models.UUIDField()

    class Meta:
        db_table = "dhara_minute"
        constraints = (
            models.UniqueConstraint(
                name="dhara_minute_key", fields=("minute", "worker_id", "backend", "queue", "function")
            ),
            readable("dhara_minute_times", "minute"),
        )

    def __str__(self) -> str:
        return f"{self.minute:%Y-%m-%d %H:%M} {self.function}"


class Quarter(Aggregate):
    """The statistics of all workers for 15 minutes, summed from `Minute`.

    After a day, these rows are merged into rows that cover two hours each.
    """

    start = models.DateTimeField()

    class Meta:
        db_table = "dhara_quarter"
        constraints = (
            models.UniqueConstraint(name="dhara_quarter_key", fields=("start", "backend", "queue", "function")),
            readable("dhara_quarter_times", "start"),
        )

    def __str__(self) -> str:
        return f"{self.start:%Y-%m-%d %H:%M} {self.function}"


class Summary(models.Model):
    """The sums of the statistics of a past period, for all backends. See `stats/summaries.py`."""

    start = models.DateTimeField(primary_key=True)
    until = models.DateTimeField()
    sums = models.TextField(help_text="JSON, which the server never has to parse.")

    class Meta:
        db_table = "dhara_summary"
        default_permissions = ()
        constraints = (readable("dhara_summary_times", "start", "until"),)

    def __str__(self) -> str:
        return f"{self.start:%Y-%m-%d %H:%M}"
