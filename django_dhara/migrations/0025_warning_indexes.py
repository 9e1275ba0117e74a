from uuid import UUID

from django.db import migrations, models

from django_dhara.migrations._operations import AddIndexOnline
from django_dhara.models.retention import PostgresExpression


class Migration(migrations.Migration):

    # The indexes are built while workers write to the tables.
    atomic = False

    dependencies = [
        ('dhara', '0024_objects_index'),
    ]

    operations = [
        AddIndexOnline(
            model_name='runlog',
            index=models.Index(PostgresExpression("(lines -> 0 ->> 3)", placeholder='lease'), models.F('claimed_at'), condition=models.Q(('lease__lt', 0)), name='dhara_log_warnings'),
        ),
        AddIndexOnline(
            model_name='slot',
            index=models.Index(condition=models.Q(('task_id', UUID(int=0))), fields=['at'], name='dhara_slot_missed'),
        ),
    ]
