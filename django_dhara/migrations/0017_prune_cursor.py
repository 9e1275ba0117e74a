from datetime import datetime, timezone

from django.db import migrations, models

from django_dhara.migrations._operations import RunDeferredSQL

READABLE = datetime(2, 1, 1, tzinfo=timezone.utc), datetime(9999, 1, 1, tzinfo=timezone.utc)


class Migration(migrations.Migration):

    dependencies = [
        ('dhara', '0016_retention_index'),
    ]

    operations = [
        migrations.CreateModel(
            name='PruneCursor',
            fields=[
                ('id', models.BigAutoField(primary_key=True, serialize=False)),
                ('backend', models.CharField()),
                ('state', models.CharField()),
                ('passed_until', models.DateTimeField(help_text="The pruner's scan starts with the tasks that finished at this time.")),
                ('left_behind', models.JSONField(help_text='The ids of the tasks that finished earlier and have no `keep`.')),
            ],
            options={
                'db_table': 'dhara_prune_cursor',
                'default_permissions': (),
                'constraints': [
                    models.UniqueConstraint(fields=('backend', 'state'), name='dhara_prune_cursor_key'),
                    models.CheckConstraint(condition=models.Q(('passed_until__range', READABLE)), name='dhara_prune_cursor_times'),
                ],
            },
        ),
        RunDeferredSQL(),
    ]
