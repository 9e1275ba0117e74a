from django.db import migrations, models

from django_dhara.migrations._operations import PostgresSQL


class Migration(migrations.Migration):

    dependencies = [
        ('dhara', '0011_limits_and_links'),
    ]

    operations = [
        PostgresSQL("SET LOCAL lock_timeout = '3s'", model_name='schedule'),
        migrations.AddField(
            model_name='schedule',
            name='by_api',
            field=models.BooleanField(help_text='Whether a PROGRAM schedule was created through the HTTP API. Null if unknown.', null=True),
        ),
    ]
