from django.db import migrations, models

from django_dhara.migrations._operations import AddIndexOnline
from django_dhara.models.retention import PostgresExpression

HAS_FAILED = "(failures > 0 AND finished_at IS NULL AND right(error_fingerprint, 10) IS DISTINCT FROM ':requested')"


class Migration(migrations.Migration):

    # The index is built while workers write to the table.
    atomic = False

    dependencies = [
        ('dhara', '0026_environment'),
    ]

    operations = [
        AddIndexOnline(
            model_name='task',
            index=models.Index(condition=models.Q(PostgresExpression(HAS_FAILED, models.BooleanField())), fields=['backend', 'function', 'failures'], name='dhara_task_failed'),
        ),
    ]
