from datetime import datetime, timezone

from django.db import migrations, models

from django_dhara.migrations._operations import RunDeferredSQL

READABLE = datetime(2, 1, 1, tzinfo=timezone.utc), datetime(9999, 1, 1, tzinfo=timezone.utc)


class Migration(migrations.Migration):

    dependencies = [
        ('dhara', '0020_steps'),
    ]

    operations = [
        # Only the help text changes, and the database does not know it.
        migrations.SeparateDatabaseAndState(state_operations=[
            migrations.AlterField(
                model_name='token',
                name='scopes',
                field=models.JSONField(default=list, help_text='The granted scopes: any of read, enqueue, operate, send and logs.'),
            ),
        ]),
        migrations.CreateModel(
            name='RunLog',
            fields=[
                ('pk', models.CompositePrimaryKey('task_id', 'lease', blank=True, editable=False, primary_key=True, serialize=False)),
                ('task_id', models.UUIDField()),
                ('lease', models.BigIntegerField(help_text="The task's lease number during this run.")),
                ('attempt', models.IntegerField(help_text='The attempt number, starting at 1.')),
                ('claimed_at', models.DateTimeField()),
                ('is_complete', models.BooleanField(help_text='False while the run lasts, and if its worker has died.')),
                ('has_failed', models.BooleanField(help_text='Whether the run has ended without completing or snoozing its task.')),
                ('total', models.BigIntegerField(help_text='The number of lines, including those that were left out.')),
                ('lines', models.JSONField(help_text='[[number, Unix time, level, logger, message], ...]')),
            ],
            options={
                'db_table': 'dhara_log',
                'permissions': (('view_log', 'Can view the logs of tasks'),),
                'default_permissions': (),
                'constraints': [models.CheckConstraint(condition=models.Q(('claimed_at__range', READABLE)), name='dhara_log_times')],
            },
        ),
        RunDeferredSQL(),
    ]
