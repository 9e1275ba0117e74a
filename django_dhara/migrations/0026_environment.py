from datetime import datetime, timezone

from django.db import migrations, models

from django_dhara.migrations._operations import RunDeferredSQL

READABLE = datetime(2, 1, 1, tzinfo=timezone.utc), datetime(9999, 1, 1, tzinfo=timezone.utc)


class Migration(migrations.Migration):

    dependencies = [
        ('dhara', '0025_warning_indexes'),
    ]

    operations = [
        migrations.CreateModel(
            name='Environment',
            fields=[
                ('name', models.CharField(primary_key=True, serialize=False)),
            ],
            options={
                'db_table': 'dhara_environment',
                'default_permissions': (),
            },
        ),
        migrations.CreateModel(
            name='HeartbeatTurn',
            fields=[
                ('id', models.BigIntegerField(primary_key=True, serialize=False)),
                ('requested_at', models.DateTimeField()),
            ],
            options={
                'db_table': 'dhara_heartbeat',
                'default_permissions': (),
                'constraints': [models.CheckConstraint(condition=models.Q(('requested_at__range', READABLE)), name='dhara_heartbeat_times')],
            },
        ),
        RunDeferredSQL(),
    ]
