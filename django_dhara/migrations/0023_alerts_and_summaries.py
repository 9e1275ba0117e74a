from datetime import datetime, timezone

from django.db import migrations, models
from django.db.models.functions import Now

from django_dhara.migrations._operations import RunDeferredSQL

READABLE = datetime(2, 1, 1, tzinfo=timezone.utc), datetime(9999, 1, 1, tzinfo=timezone.utc)


class Migration(migrations.Migration):

    dependencies = [
        ('dhara', '0022_enqueue_permission'),
    ]

    operations = [
        migrations.CreateModel(
            name='AlertState',
            fields=[
                ('id', models.IntegerField(primary_key=True, serialize=False)),
                ('checked_at', models.DateTimeField(help_text='When the latest check began.')),
                ('incidents', models.JSONField()),
            ],
            options={
                'db_table': 'dhara_alert_state',
                'default_permissions': (),
                'constraints': [models.CheckConstraint(condition=models.Q(('checked_at__range', READABLE)), name='dhara_alert_state_times')],
            },
        ),
        migrations.CreateModel(
            name='AlertMessage',
            fields=[
                ('id', models.BigAutoField(primary_key=True, serialize=False)),
                ('channel', models.CharField()),
                ('content', models.JSONField()),
                ('failures', models.IntegerField(db_default=0)),
                ('created_at', models.DateTimeField(db_default=Now())),
                ('due_at', models.DateTimeField(db_default=Now())),
                ('lease_until', models.DateTimeField(help_text='Until then, one process is sending the message.', null=True)),
            ],
            options={
                'db_table': 'dhara_alert',
                'default_permissions': (),
                'constraints': [models.CheckConstraint(condition=models.Q(('created_at__range', READABLE), ('due_at__range', READABLE), ('lease_until__range', READABLE)), name='dhara_alert_times')],
            },
        ),
        migrations.CreateModel(
            name='Summary',
            fields=[
                ('start', models.DateTimeField(primary_key=True, serialize=False)),
                ('until', models.DateTimeField()),
                ('sums', models.TextField(help_text='JSON, which the server never has to parse.')),
            ],
            options={
                'db_table': 'dhara_summary',
                'default_permissions': (),
                'constraints': [models.CheckConstraint(condition=models.Q(('start__range', READABLE), ('until__range', READABLE)), name='dhara_summary_times')],
            },
        ),
        RunDeferredSQL(),
    ]
