from django.db import migrations, models

from django_dhara.migrations._operations import RunDeferredSQL


class Migration(migrations.Migration):

    dependencies = [
        ('dhara', '0025_warning_indexes'),
    ]

    operations = [
        migrations.CreateModel(
            name='Environment',
            fields=[
                ('id', models.IntegerField(primary_key=True, serialize=False)),
                ('name', models.CharField()),
            ],
            options={
                'db_table': 'dhara_environment',
                'default_permissions': (),
            },
        ),
        RunDeferredSQL(),
    ]
