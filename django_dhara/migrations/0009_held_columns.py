from django.db import migrations, models

from django_dhara.migrations._operations import PostgresSQL


class Migration(migrations.Migration):

    dependencies = [
        ('dhara', '0008_unique_keys'),
    ]

    operations = [
        PostgresSQL("SET LOCAL lock_timeout = '3s'", model_name='task'),
        migrations.AddField(
            model_name='task',
            name='awaits',
            field=models.CharField(help_text='For a task that waits for other tasks, its `when` condition. Cleared once the condition is met.', null=True),
        ),
        migrations.AddField(
            model_name='task',
            name='expires_at',
            field=models.DateTimeField(help_text='The task is canceled if it has not started by this time.', null=True),
        ),
        migrations.AddField(
            model_name='task',
            name='line',
            field=models.CharField(help_text="The task's limit keys, each followed by a newline. See `limits/keys.py`.", null=True),
        ),
        migrations.AddField(
            model_name='task',
            name='reason',
            field=models.CharField(help_text='Why the task was canceled automatically. Null if a user canceled it.', null=True),
        ),
        migrations.SeparateDatabaseAndState(state_operations=[
            migrations.AlterField(
                model_name='task',
                name='state',
                field=models.CharField(choices=[('PENDING', 'Pending'), ('HELD', 'Held'), ('RUNNING', 'Running'), ('COMPLETED', 'Completed'), ('DEAD', 'Dead'), ('CANCELED', 'Canceled')], db_default='PENDING'),
            ),
        ]),
    ]
