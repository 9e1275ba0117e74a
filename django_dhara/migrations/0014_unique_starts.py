from datetime import datetime, timezone

from django.db import migrations, models

from django_dhara.migrations._operations import RunDeferredSQL

READABLE = datetime(2, 1, 1, tzinfo=timezone.utc), datetime(9999, 1, 1, tzinfo=timezone.utc)


class Migration(migrations.Migration):

    dependencies = [
        ('dhara', '0013_time_checks'),
    ]

    operations = [
        migrations.CreateModel(
            name='UniqueStart',
            fields=[
                ('key', models.BinaryField(primary_key=True, serialize=False)),
                ('task_id', models.UUIDField()),
                ('enqueued_at', models.DateTimeField(help_text="When the task was enqueued. This is a copy, because the task's row may be pruned.")),
                ('kept_until', models.DateTimeField()),
            ],
            options={
                'db_table': 'dhara_unique_start',
                'default_permissions': (),
                'indexes': [models.Index(fields=['kept_until'], name='dhara_unique_start_kept')],
                'constraints': [models.CheckConstraint(condition=models.Q(('enqueued_at__range', READABLE), ('kept_until__range', READABLE)), name='dhara_unique_start_times')],
            },
        ),
        RunDeferredSQL(),
    ]
