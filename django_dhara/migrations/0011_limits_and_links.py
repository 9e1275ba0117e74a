from datetime import datetime, timezone

from django.db import migrations, models
from django.db.models.functions import Now

from django_dhara.migrations._operations import KeepHeldTasks, PostgresSQL, RunDeferredSQL

READABLE = datetime(2, 1, 1, tzinfo=timezone.utc), datetime(9999, 1, 1, tzinfo=timezone.utc)


class Migration(migrations.Migration):

    # It comes last: when these tables exist, the columns and indexes of held tasks do, too.
    dependencies = [
        ('dhara', '0010_held_indexes'),
    ]

    operations = [
        migrations.CreateModel(
            name='Limit',
            fields=[
                ('id', models.BigAutoField(primary_key=True, serialize=False)),
                ('backend', models.CharField()),
                ('name', models.CharField()),
                ('rule', models.JSONField(help_text="The limit's value and options.")),
                ('functions', models.JSONField(default=list, help_text='The dotted paths of the functions that use this limit.')),
                ('workers', models.JSONField(default=list, help_text='The ids of the workers whose code declares this rule.')),
                ('since', models.DateTimeField(db_default=Now(), help_text='When workers began declaring this rule without interruption.')),
                ('kept_until', models.DateTimeField()),
            ],
            options={
                'db_table': 'dhara_limit',
                'permissions': (('pause_limit', 'Can pause and resume functions, limits and keys'),),
            },
        ),
        migrations.CreateModel(
            name='LimitKey',
            fields=[
                ('pk', models.CompositePrimaryKey('key', 'backend', blank=True, editable=False, primary_key=True, serialize=False)),
                ('key', models.CharField(help_text='The name of the limit and the value of its `per` option, if any. See `limits/keys.py`.')),
                ('backend', models.CharField()),
                ('stamp', models.UUIDField(help_text='A version id for optimistic locking. It changes on every update.')),
                ('tokens', models.FloatField(help_text="The number of tokens in the rate limit's bucket at `counted_at`, or null if it is full.", null=True)),
                ('counted_at', models.DateTimeField(db_default=Now())),
                ('throttled_until', models.DateTimeField(null=True)),
                ('kept_until', models.DateTimeField()),
            ],
            options={
                'db_table': 'dhara_limit_key',
                'default_permissions': (),
            },
        ),
        migrations.CreateModel(
            name='Link',
            fields=[
                ('pk', models.CompositePrimaryKey('upstream_id', 'owner_id', blank=True, editable=False, primary_key=True, serialize=False)),
                ('upstream_id', models.UUIDField()),
                ('owner_id', models.UUIDField()),
                ('kind', models.CharField(choices=[('AFTER', 'The owner task starts after the upstream task'), ('PART', 'Tasks that wait for the owner task also wait for the upstream task'), ('WATCH', "A process is waiting for the upstream task's result")])),
                ('is_set', models.BooleanField(db_default=False, help_text='Whether `upstream_id` refers to a set of tasks.')),
                ('argument', models.UUIDField(help_text="The id that stands in for the upstream task in the owner task's arguments.", null=True)),
                ('status', models.SmallIntegerField(choices=[(0, 'Open'), (1, 'Dead'), (2, 'Canceled'), (3, 'Completed')], db_default=0)),
            ],
            options={
                'db_table': 'dhara_link',
                'default_permissions': (),
            },
        ),
        migrations.CreateModel(
            name='Override',
            fields=[
                ('id', models.BigAutoField(primary_key=True, serialize=False)),
                ('backend', models.CharField()),
                ('is_function', models.BooleanField(db_default=False)),
                ('name', models.CharField(help_text='The name of the limit, or the dotted path of the function.')),
                ('value', models.CharField(db_default='', help_text='The key to override. If empty, the override applies to the whole limit.')),
                ('number', models.IntegerField(help_text="Overrides the limit's value as declared in code.", null=True)),
                ('paused_at', models.DateTimeField(null=True)),
                ('paused_until', models.DateTimeField(help_text='When the pause ends. If null, the pause lasts until someone resumes manually.', null=True)),
                ('reason', models.CharField(db_default='', help_text='The reason for the pause.')),
            ],
            options={
                'db_table': 'dhara_override',
                'default_permissions': (),
            },
        ),
        migrations.CreateModel(
            name='Sweep',
            fields=[
                ('id', models.SmallIntegerField(primary_key=True, serialize=False)),
                ('place', models.JSONField(help_text='The position at which the scan resumes, or null to start from the beginning.', null=True)),
                ('due_at', models.DateTimeField()),
            ],
            options={
                'db_table': 'dhara_sweep',
                'default_permissions': (),
            },
        ),
        migrations.AddConstraint(
            model_name='limit',
            constraint=models.UniqueConstraint(fields=('backend', 'name', 'rule'), name='dhara_limit_rule'),
        ),
        migrations.AddConstraint(
            model_name='limit',
            constraint=models.CheckConstraint(condition=models.Q(('kept_until__range', READABLE), ('since__range', READABLE)), name='dhara_limit_times'),
        ),
        migrations.AddConstraint(
            model_name='limitkey',
            constraint=models.CheckConstraint(condition=models.Q(('counted_at__range', READABLE), ('kept_until__range', READABLE), ('throttled_until__range', READABLE)), name='dhara_limit_key_times'),
        ),
        migrations.AddIndex(
            model_name='link',
            index=models.Index(fields=['status', 'owner_id', 'upstream_id'], name='dhara_link_owner'),
        ),
        migrations.AddConstraint(
            model_name='override',
            constraint=models.UniqueConstraint(fields=('backend', 'is_function', 'name', 'value'), name='dhara_override_key'),
        ),
        migrations.AddConstraint(
            model_name='override',
            constraint=models.CheckConstraint(condition=models.Q(('number__range', (1, 1000000000))), name='dhara_override_number'),
        ),
        migrations.AddConstraint(
            model_name='override',
            constraint=models.CheckConstraint(condition=models.Q(('paused_at__range', READABLE), ('paused_until__range', READABLE)), name='dhara_override_times'),
        ),
        migrations.AddConstraint(
            model_name='sweep',
            constraint=models.CheckConstraint(condition=models.Q(('due_at__range', READABLE)), name='dhara_sweep_times'),
        ),
        PostgresSQL("ALTER TABLE dhara_limit_key SET (fillfactor = 50)", model_name='limitkey'),
        PostgresSQL(
            "ALTER TABLE dhara_link SET (autovacuum_vacuum_scale_factor = 0.02, autovacuum_vacuum_threshold = 1000)",
            model_name='link',
        ),
        # One large set can own nearly all links. The planner would expect that of any id, and read the table for each.
        PostgresSQL(
            "ALTER TABLE dhara_link ALTER owner_id SET (n_distinct = -1), ALTER upstream_id SET (n_distinct = -1)",
            model_name='link',
        ),
        RunDeferredSQL(),
        KeepHeldTasks(),
    ]
