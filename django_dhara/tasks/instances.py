"""Keeps the rows of one shard out of the tasks of another.

Shards use the same primary keys for different rows. A task that received a row of another shard, and saved it through
a database router, would overwrite a row of its own shard.
"""

from __future__ import annotations

from django.apps import apps
from django.db import DEFAULT_DB_ALIAS, router

from django_dhara.conf.shards import all_shards, shard_databases
from django_dhara.encoding.notes import models_in
from django_dhara.errors import ShardError
from django_dhara.tasks.shards import database_of


def check_instances(types: object, alias: str, *, is_input: bool = False) -> None:
    """Check the model instances among the arguments of a task in the backend `alias`.

    Args:
        types: the type notes of the arguments.
        is_input: a form or a request gave only the primary keys, so it is not certain which database was meant.

    Raises:
        ShardError: an instance is from another database, although the task's shard has a table for its model.
    """
    if alias not in all_shards():
        return
    own_database = database_of(alias)
    for label, stored_database in dict.fromkeys(models_in(types)):
        database = stored_database or DEFAULT_DB_ALIAS
        is_foreign = database != own_database and (is_input or database in shard_databases())
        if is_foreign and router.allow_migrate_model(own_database, model := apps.get_model(label)):
            raise ShardError(
                f"This task belongs to the shard {alias!r}, but its {model.__name__} is from the database "
                f"{database!r}. Give the function a primary key instead of the instance. If the model is not sharded, "
                f"make allow_migrate() of your database router return False for it on {own_database!r}."
            )
