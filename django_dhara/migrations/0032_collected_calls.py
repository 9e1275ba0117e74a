import datetime
from django.db import migrations, models

from django_dhara.migrations._operations import RunDeferredSQL


class Migration(migrations.Migration):

    dependencies = [
        ('dhara', '0031_origin'),
    ]

    operations = [
        migrations.CreateModel(
            name='CollectedCall',
            fields=[
                ('id', models.BigAutoField(primary_key=True, serialize=False)),
                ('backend', models.CharField()),
                ('group_key', models.UUIDField(help_text='A hash of everything that the calls of a group have in common.')),
                ('number', models.PositiveIntegerField(help_text='How many values still wait. They are the last ones in the list.')),
                ('length', models.PositiveIntegerField(help_text='The number of characters in the payload.')),
                ('due_at', models.DateTimeField(help_text='When the values have waited long enough.')),
                ('is_new', models.BooleanField(db_default=True, help_text='Whether the call may have filled its group.')),
                ('size', models.PositiveIntegerField(help_text='The most values in one task.')),
                ('is_distinct', models.BooleanField()),
                ('function', models.CharField()),
                ('queue', models.CharField()),
                ('priority', models.SmallIntegerField()),
                ('payload', models.JSONField()),
                ('max_attempts', models.IntegerField()),
                ('timeout', models.FloatField(null=True)),
                ('metadata', models.JSONField()),
                ('line', models.TextField(null=True)),
            ],
            options={
                'db_table': 'dhara_collected',
                'default_permissions': (),
                'indexes': [models.Index(condition=models.Q(('size__gt', 0)), fields=['group_key', 'id'], name='dhara_collected_group'), models.Index(fields=['backend', 'is_new', 'due_at'], name='dhara_collected_due')],
                'constraints': [models.CheckConstraint(condition=models.Q(('due_at__range', (datetime.datetime(2, 1, 1, 0, 0, tzinfo=datetime.timezone.utc), datetime.datetime(9999, 1, 1, 0, 0, tzinfo=datetime.timezone.utc)))), name='dhara_collected_times')],
            },
        ),
        RunDeferredSQL(),
    ]
