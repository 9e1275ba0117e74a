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
        # An old snapshot keeps every version of a row. With more room on its page, fewer of them need an index entry.
        PostgresSQL("ALTER TABLE dhara_limit_key SET (fillfactor = 20)", model_name='limitkey'),
        # A backward scan would return merged entries oldest first, and so read every version.
        PostgresSQL("ALTER INDEX dhara_limit_key_pkey SET (deduplicate_items = off)", model_name='limitkey'),
    ]
