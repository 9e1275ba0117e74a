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
            field=models.IntegerField(help_text='Probes that have failed in a row, up to three.', null=True),
        ),
        migrations.AddField(
            model_name='queue',
            name='resumed_at',
            field=models.DateTimeField(help_text='When the last pause ended.', null=True),
        ),
    ]
