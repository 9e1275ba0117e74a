from django.db import migrations, models
from django.db.models.functions import Left, StrIndex

from django_dhara.migrations._operations import AddIndexConcurrently
from django_dhara.models.retention import PostgresExpression

CONDITION = (
    "(line IS NOT NULL AND awaits IS NULL AND state BETWEEN 'HELD' AND 'HELD' AND (lease > 0 OR run_at <> enqueued_at))"
)


class Migration(migrations.Migration):

    # The index is built while tasks are written.
    atomic = False

    dependencies = [
        ('dhara', '0017_prune_cursor'),
    ]

    operations = [
        AddIndexConcurrently(
            model_name='task',
            index=models.Index(models.F('backend'), Left('line', StrIndex('line', models.Value('\n'))), models.F('enqueued_at'), models.F('id'), condition=models.Q(PostgresExpression(CONDITION, models.BooleanField())), name='dhara_task_rejoined'),
        ),
    ]
