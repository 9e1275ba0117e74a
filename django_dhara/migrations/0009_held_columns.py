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
            field=models.CharField(help_text='The `when` of a task after others, until it is released.', null=True),
        ),
        migrations.AddField(
            model_name='task',
            name='expires_at',
            field=models.DateTimeField(help_text='It is canceled if it has not started by then.', null=True),
        ),
        migrations.AddField(
            model_name='task',
            name='line',
            field=models.CharField(help_text='The keys of its limits; see `limiting/lines.py`.', null=True),
        ),
        migrations.AddField(
            model_name='task',
            name='reason',
            field=models.CharField(help_text='Why it was canceled, unless somebody asked for that.', null=True),
        ),
        migrations.SeparateDatabaseAndState(state_operations=[
            migrations.AlterField(
                model_name='task',
                name='state',
                field=models.CharField(choices=[('PENDING', 'Pending'), ('HELD', 'Held'), ('RUNNING', 'Running'), ('COMPLETED', 'Completed'), ('DEAD', 'Dead'), ('CANCELED', 'Canceled')], db_default='PENDING'),
            ),
        ]),
    ]
