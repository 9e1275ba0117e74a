"""Administrative records: bulk changes, tokens for the HTTP API, and applied migrations."""

from __future__ import annotations

import uuid

from django.db import models
from django.db.models.functions import Now

from django_dhara.models.bounds import readable


class BulkChange(models.Model):
    """A change that is applied in batches to all tasks matching a search. Stores its progress and who started it."""

    id = models.UUIDField(primary_key=True, default=uuid.uuid4)
    verb = models.CharField()
    search = models.CharField(help_text="What was searched for, as it was written.")
    arguments = models.JSONField(default=dict, help_text="Of the verb: a queue, a priority, seconds.")
    reason = models.TextField(db_default="")
    user_id = models.CharField(db_default="", help_text="The primary key of the user who asked for it.")
    user_name = models.CharField(db_default="")
    cursor = models.UUIDField(null=True, help_text="The last id that was looked at.")
    looked_at = models.BigIntegerField(db_default=0)
    counts = models.JSONField(default=dict, help_text="By answer.")
    created_at = models.DateTimeField(db_default=Now())
    changed_at = models.DateTimeField(db_default=Now())
    stopped_at = models.DateTimeField(null=True, help_text="Somebody stopped it before its end.")
    finished_at = models.DateTimeField(null=True)

    class Meta:
        db_table = "dhara_bulk_change"
        constraints = (readable("dhara_bulk_change_times", "created_at", "changed_at", "stopped_at", "finished_at"),)

    def __str__(self) -> str:
        return f"{self.verb} {self.search}"


class Token(models.Model):
    """A bearer token for the HTTP API. Only its hash is stored."""

    id = models.BigAutoField(primary_key=True)
    name = models.CharField(help_text="Whose it is, or what for.")
    hint = models.CharField(help_text="Its first characters, by which people tell tokens apart.")
    digest = models.BinaryField(unique=True, help_text="SHA-256.")
    scopes = models.JSONField(default=list, help_text="Of read, enqueue, operate.")
    queues = models.JSONField(default=list, help_text="Only these; empty: all.")
    created_at = models.DateTimeField(db_default=Now())
    created_by = models.CharField(db_default="")
    expires_at = models.DateTimeField(null=True)
    used_at = models.DateTimeField(null=True, help_text="About when it was last used.")
    revoked_at = models.DateTimeField(null=True)

    class Meta:
        db_table = "dhara_token"
        constraints = (readable("dhara_token_times", "created_at", "expires_at", "used_at", "revoked_at"),)

    def __str__(self) -> str:
        return self.name


class AppliedMigration(models.Model):
    """A migration of any app, recorded when `dhara_migrate` applied it or first saw it. Only that command reads this.

    The table is read before migrations run, so future versions of the code must work with the current columns.
    """

    id = models.BigAutoField(primary_key=True)
    app = models.CharField()
    name = models.CharField()
    digest = models.CharField(db_default="", help_text="Of its syntax tree; empty: its file was never seen.")
    file_may_go = models.BooleanField(db_default=False, help_text="It was squashed, or somebody said that it may.")
    recorded_at = models.DateTimeField(db_default=Now())
    accepted_at = models.DateTimeField(null=True, help_text="When somebody last said that a change is fine.")

    class Meta:
        db_table = "dhara_migration"
        constraints = (
            models.UniqueConstraint(name="dhara_migration_name", fields=("app", "name")),
            readable("dhara_migration_times", "recorded_at", "accepted_at"),
        )

    def __str__(self) -> str:
        return f"{self.app}.{self.name}"
