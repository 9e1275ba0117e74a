from django.db import migrations, models

from django_dhara.migrations._operations import AddIndexConcurrently
from django_dhara.models.retention import GinIndex, PostgresExpression

OBJECTS = "(metadata #> '{dhara.options,objects}')"


class Migration(migrations.Migration):

    # The index is built while tasks are written.
    atomic = False

    dependencies = [
        ('dhara', '0023_alerts_and_summaries'),
    ]

    operations = [
        AddIndexConcurrently(
            model_name='task',
            index=GinIndex(PostgresExpression(OBJECTS), condition=models.Q(PostgresExpression(f"({OBJECTS} IS NOT NULL)", models.BooleanField())), name='dhara_task_objects'),
        ),
    ]
