import datetime
from django.db import migrations, models

from django_dhara.migrations._operations import PostgresSQL


class Migration(migrations.Migration):

    dependencies = [
        ('dhara', '0033_submissions'),
    ]

    operations = [
        PostgresSQL("SET LOCAL lock_timeout = '3s'", model_name='queue'),
        migrations.AddField(
            model_name='breakerkey',
            name='failed_probes',
            field=models.IntegerField(db_default=0, help_text='Probes that have failed in a row, up to three.'),
        ),
        migrations.AddField(
            model_name='queue',
            name='resumed_at',
            field=models.DateTimeField(help_text='When the last pause ended.', null=True),
        ),
        migrations.AlterField(
            model_name='breakerkey',
            name='passed_probes',
            field=models.IntegerField(db_default=0, help_text='Probes since the last failure that made progress.'),
        ),
        migrations.AddConstraint(
            model_name='queue',
            constraint=models.CheckConstraint(condition=models.Q(('resumed_at__range', (datetime.datetime(2, 1, 1, 0, 0, tzinfo=datetime.timezone.utc), datetime.datetime(9999, 1, 1, 0, 0, tzinfo=datetime.timezone.utc)))), name='dhara_queue_resumed'),
        ),
    ]
