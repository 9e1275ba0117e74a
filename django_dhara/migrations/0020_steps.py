from datetime import datetime, timezone

from django.db import migrations, models

from django_dhara.migrations._operations import RunDeferredSQL

READABLE = datetime(2, 1, 1, tzinfo=timezone.utc), datetime(9999, 1, 1, tzinfo=timezone.utc)


class Migration(migrations.Migration):

    dependencies = [
        ('dhara', '0019_slot_holders'),
    ]

    operations = [
        # Only the choices change, and the database does not know them.
        migrations.SeparateDatabaseAndState(state_operations=[
            migrations.AlterField(
                model_name='link',
                name='kind',
                field=models.CharField(choices=[('AFTER', 'The owner task starts after the upstream task'), ('PART', 'Tasks that wait for the owner task also wait for the upstream task'), ('WATCH', "A process is waiting for the upstream task's result"), ('CALL', 'The owner task has called the upstream task in one of its steps')]),
            ),
        ]),
        migrations.CreateModel(
            name='Step',
            fields=[
                ('pk', models.CompositePrimaryKey('task_id', 'kind', 'name', blank=True, editable=False, primary_key=True, serialize=False)),
                ('task_id', models.UUIDField()),
                ('kind', models.CharField(choices=[('STEP', 'Step'), ('EACH', 'Rows'), ('SLEEP', 'Sleep'), ('MESSAGE', 'Message'), ('CALL', 'Call')])),
                ('name', models.CharField()),
                ('state', models.CharField(choices=[('OPEN', 'Open'), ('SENT', 'Answered'), ('DONE', 'Done'), ('TIMED_OUT', 'Timed out'), ('FAILED', 'Failed')])),
                ('value', models.TextField(help_text="The step's value, as JSON.", null=True)),
                ('types', models.TextField(help_text='The type note of the value, as JSON, if it is not plain JSON.', null=True)),
                ('tasks', models.TextField(help_text='For a call, the ids of the called tasks, as a JSON list.', null=True)),
                ('deadline', models.DateTimeField(help_text='When a sleep ends or a wait times out.', null=True)),
                ('wakes', models.BooleanField(db_default=False, help_text='Whether the task still has to be woken for this message.')),
                ('lease', models.BigIntegerField(help_text='The run that last changed the step.', null=True)),
                ('started_at', models.DateTimeField()),
                ('ended_at', models.DateTimeField(null=True)),
            ],
            options={
                'db_table': 'dhara_step',
                'permissions': (('send_message', 'Can send messages to tasks'),),
                'default_permissions': (),
                'indexes': [models.Index(condition=models.Q(('state', 'OPEN')), fields=['kind', 'task_id'], name='dhara_step_open'), models.Index(condition=models.Q(('wakes', True)), fields=['task_id'], name='dhara_step_wakes')],
                'constraints': [models.CheckConstraint(condition=models.Q(('deadline__range', READABLE), ('ended_at__range', READABLE), ('started_at__range', READABLE)), name='dhara_step_times')],
            },
        ),
        RunDeferredSQL(),
    ]
