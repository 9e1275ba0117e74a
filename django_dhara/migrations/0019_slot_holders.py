from django.db import migrations, models

from django_dhara.migrations._operations import PostgresSQL


class Migration(migrations.Migration):

    # It comes after the index: a worker that sees this column relies on the index, too.
    dependencies = [
        ('dhara', '0018_rejoined_index'),
    ]

    operations = [
        PostgresSQL("SET LOCAL lock_timeout = '3s'", model_name='limitkey'),
        migrations.AddField(
            model_name='limitkey',
            name='holders',
            field=models.BinaryField(help_text='A stamp, followed by the ids of the tasks that had a slot then. See `limits/holders.py`.', null=True),
        ),
    ]
