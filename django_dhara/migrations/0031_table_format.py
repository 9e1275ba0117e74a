from django.db import migrations, models

from django_dhara.migrations._operations import PostgresSQL


class Migration(migrations.Migration):

    dependencies = [
        ('dhara', '0030_refuse_old_workers'),
    ]

    operations = [
        PostgresSQL("SET LOCAL lock_timeout = '3s'", model_name='task'),
        migrations.AddField(
            model_name='task',
            name='table_format',
            field=models.SmallIntegerField(help_text='The table format of the version that wrote the row. Null before 7.', null=True),
        ),
    ]
