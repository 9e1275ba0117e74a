from django.db import migrations, models

from django_dhara.migrations._operations import PostgresSQL


class Migration(migrations.Migration):

    dependencies = [
        ('dhara', '0030_refuse_old_workers'),
    ]

    operations = [
        PostgresSQL("SET LOCAL lock_timeout = '3s'", model_name='schedule'),
        migrations.AddField(
            model_name='schedule',
            name='kept_slots',
            field=models.TextField(db_default='', help_text='The slots that were due when the times changed, followed by the time of that change.'),
        ),
        migrations.CreateModel(
            name='Origin',
            fields=[
                ('id', models.UUIDField(primary_key=True, serialize=False)),
                ('key_hash', models.CharField()),
                ('server_id', models.BigIntegerField(null=True)),
                ('database_id', models.BigIntegerField()),
                ('table_id', models.BigIntegerField()),
            ],
            options={
                'db_table': 'dhara_origin',
                'default_permissions': (),
            },
        ),
    ]
