"""Administrative records: bulk changes, submitted forms, API tokens, applied migrations, and the database's owner."""

from __future__ import annotations

import uuid
from typing import Any

from django.db import models
from django.db.models.functions import Now
from django.db.models.signals import pre_save
from django.dispatch import receiver

from django_dhara.models.bounds import readable


class BulkChange(models.Model):
    """A change that is applied in batches to all tasks that match a search.

    The row records the progress of the change and who started it.
    """

    id = models.UUIDField(primary_key=True, default=uuid.uuid4)
    verb = models.CharField()
    search = models.CharField(help_text="The search query, as the user entered it.")
    arguments = models.JSONField(
        default=dict, help_text="The action's arguments, such as a queue, a priority or a number of seconds."
    )
    reason = models.TextField(db_default="")
    user_id = models.CharField(db_default="", help_text="The primary key of the user who started the change.")
    user_name = models.CharField(db_default="")
    cursor = models.UUIDField(null=True, help_text="The id of the last task that was processed.")
    looked_at = models.BigIntegerField(db_default=0)
    counts = models.JSONField(default=dict, help_text="The number of tasks for each outcome.")
    created_at = models.DateTimeField(db_default=Now())
    changed_at = models.DateTimeField(db_default=Now())
    stopped_at = models.DateTimeField(
        null=True, help_text="When a user stopped the change, if it was stopped before finishing."
    )
    finished_at = models.DateTimeField(null=True)

    class Meta:
        db_table = "dhara_bulk_change"
        constraints = (readable("dhara_bulk_change_times", "created_at", "changed_at", "stopped_at", "finished_at"),)

    def __str__(self) -> str:
        return f"{self.verb} {self.pk}"  # the search may quote a hidden argument

    @property
    def spread(self) -> float:
        """The seconds over which the tasks are spread, or 0."""
        return float(self.arguments.get("spread", {}).get("seconds", 0))


class Submission(models.Model):
    """A form of the admin that has taken effect; see `admin/actions/submissions.py`."""

    id = models.UUIDField(primary_key=True, help_text="A hash of the user, the page and the values.")
    reply = models.JSONField(null=True, help_text="The message and the next page that the user was given.")
    created_at = models.DateTimeField(db_default=Now())

    class Meta:
        db_table = "dhara_submission"
        default_permissions = ()
        constraints = (readable("dhara_submission_times", "created_at"),)

    def __str__(self) -> str:
        return str(self.id)


class Token(models.Model):
    """A bearer token for the HTTP API. Only its hash is stored."""

    id = models.BigAutoField(primary_key=True)
    name = models.CharField(help_text="The person or service that uses the token.")
    hint = models.CharField(help_text="The first few characters of the token, shown to help identify it.")
    digest = models.BinaryField(unique=True, help_text="The SHA-256 hash of the token.")
    scopes = models.JSONField(
        default=list, help_text="The granted scopes: any of read, enqueue, operate, send and logs."
    )
    queues = models.JSONField(
        default=list, help_text="The queues that the token may access. An empty list allows all queues."
    )
    created_at = models.DateTimeField(db_default=Now())
    created_by = models.CharField(db_default="")
    expires_at = models.DateTimeField(null=True)
    used_at = models.DateTimeField(null=True, help_text="The approximate time when the token was last used.")
    revoked_at = models.DateTimeField(null=True)

    class Meta:
        db_table = "dhara_token"
        constraints = (readable("dhara_token_times", "created_at", "expires_at", "used_at", "revoked_at"),)

    def __str__(self) -> str:
        return self.name


class AppliedMigration(models.Model):
    """Records that a migration (of any app) has been applied. Only the `dhara_migrate` command reads this table.

    The command records both the migrations that it applies and those that were already applied. It reads the table
    before running any migrations, so future versions of the code must keep working with the current columns.
    """

    id = models.BigAutoField(primary_key=True)
    app = models.CharField()
    name = models.CharField()
    digest = models.CharField(
        db_default="", help_text="A hash of the migration's syntax tree. Empty if the migration file was never found."
    )
    file_may_go = models.BooleanField(
        db_default=False,
        help_text="Whether the migration file may be deleted, because it was squashed or its removal was accepted.",
    )
    recorded_at = models.DateTimeField(db_default=Now())
    accepted_at = models.DateTimeField(null=True, help_text="When a user last accepted a change to the migration.")

    class Meta:
        db_table = "dhara_migration"
        constraints = (
            models.UniqueConstraint(name="dhara_migration_name", fields=("app", "name")),
            readable("dhara_migration_times", "recorded_at", "accepted_at"),
        )

    def __str__(self) -> str:
        return f"{self.app}.{self.name}"


@receiver(pre_save, sender=AppliedMigration)
def _keep_own_record(instance: AppliedMigration, raw: bool, using: str, **kwargs: Any) -> None:
    """Let `loaddata` add only the records that this database lacks. Their ids differ from one database to the next."""
    if raw:
        own = AppliedMigration.objects.using(using).filter(app=instance.app, name=instance.name).values().first()
        vars(instance).update(own or {"id": None})


class Environment(models.Model):
    """The environment that this database belongs to. Only `dhara_adopt` writes it.

    The name is the key, so that a dump that is loaded over existing tables adds its row instead of being rejected.
    """

    name = models.CharField(primary_key=True)

    class Meta:
        db_table = "dhara_environment"
        default_permissions = ()

    def __str__(self) -> str:
        return self.name


class Origin(models.Model):
    """A SECRET_KEY that has served this database. Its id is random, so that no row is in the way of a restore."""

    id = models.UUIDField(primary_key=True)
    key_hash = models.CharField()
    server_id = models.BigIntegerField(null=True)
    database_id = models.BigIntegerField()
    table_id = models.BigIntegerField()

    class Meta:
        db_table = "dhara_origin"
        default_permissions = ()

    def __str__(self) -> str:
        return str(self.id)
