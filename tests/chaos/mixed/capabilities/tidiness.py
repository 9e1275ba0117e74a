"""Cleanup: every task ends and is pruned, and the app's tables are empty afterwards."""

from datetime import timedelta

from django.apps import apps
from django.conf import settings
from django.core.management import call_command
from django.db.models import DateTimeField, F

from tests.chaos.mixed.catalog import hook, rule
from tests.chaos.mixed.records import event

#: Tables that keep a row for each backend or queue, or for the squashed migration, and how many rows they may have.
PERMANENT = {"dhara_migration": 1, "dhara_reaper": 1, "dhara_sweep": 1, "dhara_environment": 1, "dhara_queue": 3}
#: Only a worker that checks for problems drops old alerts, and none may be left at the end.
PERMANENT |= {"dhara_alert_state": 1, "dhara_alert": 1000}
#: Workers that start together may each store their key.
PERMANENT |= {"dhara_origin": 10}
#: Longer than any record is kept.
AGE = timedelta(days=400)


@hook("end")
def count_rows(operator):
    """Age all records, prune, and count the remaining rows. Tasks are counted first, as workers must prune them."""
    for shard in settings.SHARDS:
        _count_rows(operator, shard)


def _count_rows(operator, shard):
    models = list(apps.get_app_config("dhara").get_models())
    tasks = operator.tasks.using(shard).count()
    for model in models:
        times = [field.name for field in model._meta.fields if isinstance(field, DateTimeField)]
        model.objects.using(shard).update(**{name: F(name) - AGE for name in times})
    for _ in range(2):  # the first pass only rolls statistics up
        call_command("dhara_prune", backend=shard)
    tables = {model._meta.db_table: model.objects.using(shard).count() for model in models}
    event("rows", shard=shard, tables=tables | {"dhara_task": tasks})


@rule("left")
def every_task_ends_and_is_pruned(e):
    for life in e.lives.values():
        if not life[-1].is_deleted:
            yield f"task {life.id} is left {life[-1].state}", life, life.kwargs


@rule("left")
def tables_empty(e):
    for census in e.of("rows"):
        for table, count in census["tables"].items():
            if count > PERMANENT.get(table, 0):
                yield f"{table} still has {count} rows", census
