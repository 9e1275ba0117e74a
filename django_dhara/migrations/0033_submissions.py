import datetime
import django.db.models.functions.datetime
from django.db import migrations, models

from django_dhara.migrations._operations import RunDeferredSQL


class Migration(migrations.Migration):

    dependencies = [
        ('dhara', '0032_collected_calls'),
    ]

    operations = [
        migrations.CreateModel(
            name='Submission',
            fields=[
                ('id', models.UUIDField(help_text='A hash of the user, the page and the values.', primary_key=True, serialize=False)),
                ('reply', models.JSONField(help_text='The message and the next page that the user was given.', null=True)),
                ('created_at', models.DateTimeField(db_default=django.db.models.functions.datetime.Now())),
            ],
            options={
                'db_table': 'dhara_submission',
                'default_permissions': (),
                'constraints': [models.CheckConstraint(condition=models.Q(('created_at__range', (datetime.datetime(2, 1, 1, 0, 0, tzinfo=datetime.timezone.utc), datetime.datetime(9999, 1, 1, 0, 0, tzinfo=datetime.timezone.utc)))), name='dhara_submission_times')],
            },
        ),
        RunDeferredSQL(),
    ]
