"""Creates the tables of a new database in one step. `tests/upgrades/test_squash.py` compares it with the 24 steps.

Its number is 0000, so that `migrate dhara 0001` and `migrate dhara 0024` stay unambiguous.
"""

import uuid
from datetime import datetime, timezone

from django.db import migrations, models
from django.db.models.functions import Greatest, Least, Left, Now, StrIndex
from django.db.models.lookups import GreaterThanOrEqual, LessThanOrEqual

from django_dhara.migrations._operations import KeepHeldTasks, PipelinedMigration, PostgresSQL, RunDeferredSQL
from django_dhara.models.retention import GinIndex, PostgresExpression

FIRST, LAST = datetime(2, 1, 1, tzinfo=timezone.utc), datetime(9999, 1, 1, tzinfo=timezone.utc)
OBJECTS = "(metadata #> '{dhara.options,objects}')"


class Migration(PipelinedMigration):

    replaces = [('dhara', '0001_initial'), ('dhara', '0002_applied_migrations'), ('dhara', '0003_operators'), ('dhara', '0004_dead_letters'), ('dhara', '0005_reapers'), ('dhara', '0006_row_checks'), ('dhara', '0007_schedules_and_events'), ('dhara', '0008_unique_keys'), ('dhara', '0009_held_columns'), ('dhara', '0010_held_indexes'), ('dhara', '0011_limits_and_links'), ('dhara', '0012_schedule_owners'), ('dhara', '0013_time_checks'), ('dhara', '0014_unique_starts'), ('dhara', '0015_help_texts'), ('dhara', '0016_retention_index'), ('dhara', '0017_prune_cursor'), ('dhara', '0018_rejoined_index'), ('dhara', '0019_slot_holders'), ('dhara', '0020_steps'), ('dhara', '0021_run_logs'), ('dhara', '0022_enqueue_permission'), ('dhara', '0023_alerts_and_summaries'), ('dhara', '0024_objects_index')]

    # Otherwise, --fake-initial would skip this migration on older tables, since it only checks that they exist.
    initial = False

    operations = [
        migrations.CreateModel(
            name='Worker',
            fields=[
                ('id', models.UUIDField(default=uuid.uuid4, primary_key=True, serialize=False)),
                ('backend', models.CharField()),
                ('name', models.CharField()),
                ('host', models.CharField()),
                ('pid', models.IntegerField()),
                ('version', models.CharField()),
                ('queues', models.JSONField(default=list)),
                ('exclude_queues', models.JSONField(default=list)),
                ('concurrency', models.IntegerField()),
                ('lease_seconds', models.FloatField()),
                ('started_at', models.DateTimeField(db_default=Now())),
                ('heartbeat_at', models.DateTimeField(db_default=Now())),
                ('draining_at', models.DateTimeField(null=True)),
                ('stopped_at', models.DateTimeField(null=True)),
                ('memory_bytes', models.BigIntegerField(help_text='Resident memory of the process and its children.', null=True)),
            ],
            options={
                'db_table': 'dhara_worker',
                'constraints': [models.CheckConstraint(condition=models.Q(('draining_at__range', (FIRST, LAST)), ('heartbeat_at__range', (FIRST, LAST)), ('started_at__range', (FIRST, LAST)), ('stopped_at__range', (FIRST, LAST))), name='dhara_worker_times')],
                'permissions': (('drain_worker', 'Can make a worker finish and exit'), ('view_stacks', 'Can see what the threads of a worker do')),
            },
        ),
        migrations.CreateModel(
            name='Attempt',
            fields=[
                ('id', models.BigAutoField(primary_key=True, serialize=False)),
                ('task_id', models.UUIDField()),
                ('lease', models.BigIntegerField(help_text="The task's lease number during this run.")),
                ('number', models.IntegerField(help_text='The attempt number, starting at 1.')),
                ('worker_id', models.UUIDField()),
                ('started_at', models.DateTimeField()),
                ('ended_at', models.DateTimeField(db_default=Now())),
                ('ended', models.CharField(choices=[('FAILED', 'Failed'), ('TIMED_OUT', 'Timed out'), ('LOST', 'Lost'), ('INTERRUPTED', 'Interrupted too many times')])),
                ('error_class', models.CharField()),
                ('message', models.TextField(db_default='')),
                ('traceback', models.TextField(db_default='')),
            ],
            options={
                'db_table': 'dhara_attempt',
                'indexes': [models.Index(fields=['task_id', 'id'], name='dhara_attempt_task')],
                'constraints': [models.CheckConstraint(condition=models.Q(('ended_at__range', (FIRST, LAST)), ('started_at__range', (FIRST, LAST))), name='dhara_attempt_times')],
            },
        ),
        migrations.CreateModel(
            name='Command',
            fields=[
                ('id', models.BigAutoField(primary_key=True, serialize=False)),
                ('worker_id', models.UUIDField()),
                ('verb', models.CharField(choices=[('CANCEL', 'Stop running a canceled task'), ('DRAIN', 'Stop claiming tasks, finish the running ones and exit'), ('STACKS', 'Report the stack trace of every thread')])),
                ('argument', models.JSONField(null=True)),
                ('created_at', models.DateTimeField(db_default=Now())),
                ('answered_at', models.DateTimeField(null=True)),
                ('answer', models.JSONField(null=True)),
            ],
            options={
                'db_table': 'dhara_command',
                'indexes': [models.Index(condition=models.Q(('answered_at__isnull', True)), fields=['worker_id'], name='dhara_command_open')],
                'constraints': [models.CheckConstraint(condition=models.Q(('answered_at__range', (FIRST, LAST)), ('created_at__range', (FIRST, LAST))), name='dhara_command_times')],
            },
        ),
        migrations.CreateModel(
            name='Minute',
            fields=[
                ('id', models.BigAutoField(primary_key=True, serialize=False)),
                ('minute', models.DateTimeField()),
                ('worker_id', models.UUIDField()),
                ('backend', models.CharField()),
                ('queue', models.CharField()),
                ('function', models.CharField()),
                ('completed', models.IntegerField(db_default=0)),
                ('failed', models.IntegerField(db_default=0)),
                ('dead', models.IntegerField(db_default=0)),
                ('canceled', models.IntegerField(db_default=0)),
                ('lost', models.IntegerField(db_default=0)),
                ('snoozed', models.IntegerField(db_default=0)),
                ('interrupted', models.IntegerField(db_default=0)),
                ('run_seconds', models.FloatField(db_default=0.0)),
                ('wait_seconds', models.FloatField(db_default=0.0)),
                ('run_histogram', models.JSONField(default=dict)),
                ('wait_histogram', models.JSONField(default=dict)),
            ],
            options={
                'db_table': 'dhara_minute',
                'constraints': [models.UniqueConstraint(fields=('minute', 'worker_id', 'backend', 'queue', 'function'), name='dhara_minute_key'), models.CheckConstraint(condition=models.Q(('minute__range', (FIRST, LAST))), name='dhara_minute_times')],
            },
        ),
        migrations.CreateModel(
            name='Queue',
            fields=[
                ('id', models.BigAutoField(primary_key=True, serialize=False)),
                ('backend', models.CharField()),
                ('name', models.CharField()),
                ('paused_at', models.DateTimeField(null=True)),
            ],
            options={
                'db_table': 'dhara_queue',
                'constraints': [models.UniqueConstraint(fields=('backend', 'name'), name='dhara_queue_name'), models.CheckConstraint(condition=models.Q(('paused_at__range', (FIRST, LAST))), name='dhara_queue_times')],
                'permissions': (('pause_queue', 'Can pause and resume queues'),),
            },
        ),
        migrations.CreateModel(
            name='Task',
            fields=[
                ('id', models.UUIDField(default=uuid.uuid4, editable=False, help_text='A version 7 (time-ordered) UUID, generated when the task is enqueued.', primary_key=True, serialize=False)),
                ('backend', models.CharField(help_text='The alias (in TASKS) of the backend that enqueued the task.')),
                ('function', models.CharField(help_text='The dotted path of the function.')),
                ('queue', models.CharField()),
                ('priority', models.SmallIntegerField(db_default=0, help_text='From -100 to 100. Tasks with a higher priority run first.')),
                ('payload', models.JSONField(help_text='{"args": [...], "kwargs": {...}}')),
                ('payload_hash', models.BinaryField(help_text='A hash of the normalized payload, for tasks with an idempotency key.', null=True)),
                ('idempotency_key', models.CharField(help_text='A key that is unique among the stored tasks of the same function.', null=True)),
                ('max_attempts', models.IntegerField(db_default=5)),
                ('timeout', models.FloatField(help_text="The time limit for a run, in seconds. If null, the backend's TIMEOUT applies.", null=True)),
                ('metadata', models.JSONField(help_text='Metadata supplied by the caller, and the trace context.', null=True)),
                ('parent_id', models.UUIDField(help_text='The id of the task that enqueued this task.', null=True)),
                ('enqueued_at', models.DateTimeField(db_default=Now())),
                ('run_at', models.DateTimeField(db_default=Now(), help_text='The earliest time at which the task may run.')),
                ('failures', models.IntegerField(db_default=0, help_text='The number of runs that failed or timed out.')),
                ('lost', models.IntegerField(db_default=0, help_text='The number of runs whose lease expired.')),
                ('interrupted', models.IntegerField(db_default=0, help_text='The number of runs interrupted by a worker shutdown.')),
                ('snoozed', models.IntegerField(db_default=0, help_text='The number of times the task postponed itself by raising Snooze.')),
                ('lease', models.BigIntegerField(db_default=0, help_text="The latest run's number. It acts as a fencing token: writes from earlier runs are rejected.")),
                ('state', models.CharField(choices=[('PENDING', 'Pending'), ('HELD', 'Held'), ('RUNNING', 'Running'), ('COMPLETED', 'Completed'), ('DEAD', 'Dead'), ('CANCELED', 'Canceled')], db_default='PENDING')),
                ('lease_until', models.DateTimeField(null=True)),
                ('worker_id', models.UUIDField(help_text='The id of the worker that claimed the task most recently.', null=True)),
                ('cancel_requested_at', models.DateTimeField(null=True)),
                ('result', models.JSONField(null=True)),
                ('progress', models.JSONField(null=True)),
                ('checkpoint', models.JSONField(help_text='State that the task saved for use in later attempts.', null=True)),
                ('error_class', models.CharField(help_text="The dotted path of the most recent exception's class.", null=True)),
                ('error_fingerprint', models.CharField(help_text='A hash that groups errors with the same class and code location.', null=True)),
                ('started_at', models.DateTimeField(help_text='When the first run started.', null=True)),
                ('attempted_at', models.DateTimeField(help_text='When the latest run started.', null=True)),
                ('finished_at', models.DateTimeField(null=True)),
                ('awaits', models.CharField(help_text='For a task that waits for other tasks, its `when` condition. Cleared once the condition is met.', null=True)),
                ('expires_at', models.DateTimeField(help_text='The task is canceled if it has not started by this time.', null=True)),
                ('line', models.CharField(help_text="The task's limit keys, each followed by a newline. See `limits/keys.py`.", null=True)),
                ('reason', models.CharField(help_text='Why the task was canceled automatically. Null if a user canceled it.', null=True)),
            ],
            options={
                'db_table': 'dhara_task',
                'permissions': (('cancel_task', 'Can cancel tasks'), ('revive_task', 'Can retry dead and canceled tasks'), ('run_task_now', 'Can make a task run now'), ('move_task', 'Can change the queue and the priority of tasks'), ('snooze_task', 'Can put pending tasks off'), ('enqueue_task', 'Can run tasks by hand')),
                'indexes': [models.Index(condition=models.Q(('lost', 0), ('state', 'PENDING')), fields=['backend', 'queue', 'priority', 'run_at', 'id'], name='dhara_task_ready'), models.Index(models.F('backend'), models.OrderBy(models.F('priority'), descending=True), models.F('run_at'), models.F('id'), condition=models.Q(('lost__gt', 0), ('state', 'PENDING')), name='dhara_task_suspects'), models.Index(condition=models.Q(('parent_id__isnull', False)), fields=['parent_id', 'id'], name='dhara_task_children'), models.Index(condition=models.Q(('state', 'RUNNING')), fields=['worker_id'], name='dhara_task_running'), models.Index(condition=models.Q(('finished_at__isnull', False)), fields=['state', 'finished_at'], name='dhara_task_finished'), models.Index(condition=models.Q(('state', 'DEAD')), fields=['backend', 'function', 'error_class', 'error_fingerprint', 'finished_at'], name='dhara_task_dead'), models.Index(condition=models.Q(('awaits__isnull', True), ('state', 'HELD')), fields=['backend', 'queue', 'function', 'priority', 'line', 'run_at', 'id'], name='dhara_task_lines'), models.Index(models.F('backend'), models.F('state'), Left('line', StrIndex('line', models.Value('\n'))), models.F('enqueued_at'), models.F('id'), condition=models.Q(('awaits__isnull', True), ('finished_at__isnull', True), ('line__isnull', False)), name='dhara_task_limited'), models.Index(condition=models.Q(('awaits__isnull', False), ('state', 'HELD')), fields=['id'], name='dhara_task_awaiting'), models.Index(condition=models.Q(('expires_at__isnull', False), ('finished_at__isnull', True), ('started_at__isnull', True)), fields=['backend', 'expires_at'], name='dhara_task_expiring'), models.Index(models.F('backend'), models.F('state'), PostgresExpression("(CASE WHEN state = 'COMPLETED' AND metadata #> '{dhara.options,erase}' = 'true' THEN 'erase' WHEN (CASE WHEN (metadata #> '{dhara.options,keep}') BETWEEN '0' AND '3153600000' THEN (metadata #> '{dhara.options,keep}')::numeric(13, 3)::float8 END) IS NULL THEN NULL WHEN idempotency_key IS NULL THEN 'keep' ELSE 'keyed' END)"), PostgresExpression("(timezone('UTC', finished_at) + coalesce((CASE WHEN (metadata #> '{dhara.options,keep}') BETWEEN '0' AND '3153600000' THEN (metadata #> '{dhara.options,keep}')::numeric(13, 3)::float8 END), 0) * interval '1 second')"), models.F('finished_at'), condition=models.Q(PostgresExpression("(finished_at IS NOT NULL AND (metadata -> 'dhara.options') ?| '{keep,erase}')", models.BooleanField())), name='dhara_task_retention'), models.Index(models.F('backend'), Left('line', StrIndex('line', models.Value('\n'))), models.F('enqueued_at'), models.F('id'), condition=models.Q(PostgresExpression("(line IS NOT NULL AND awaits IS NULL AND state BETWEEN 'HELD' AND 'HELD' AND (lease > 0 OR run_at <> enqueued_at))", models.BooleanField())), name='dhara_task_rejoined'), GinIndex(PostgresExpression(OBJECTS), condition=models.Q(PostgresExpression(f"({OBJECTS} IS NOT NULL)", models.BooleanField())), name='dhara_task_objects')],
                'constraints': [models.CheckConstraint(condition=models.Q(models.Q(('awaits__isnull', True), ('state__in', ('PENDING', 'RUNNING', 'COMPLETED', 'DEAD'))), ('state__in', ('HELD', 'CANCELED')), _connector='OR'), name='dhara_task_state'), models.CheckConstraint(condition=models.Q(models.Q(('state', 'RUNNING'), _negated=True), models.Q(('lease__gt', 0), ('lease_until__isnull', False), ('worker_id__isnull', False)), _connector='OR'), name='dhara_task_running_has_lease'), models.CheckConstraint(condition=models.Q(models.Q(('finished_at__isnull', False), ('state__in', ('COMPLETED', 'DEAD', 'CANCELED'))), models.Q(models.Q(('state__in', ('COMPLETED', 'DEAD', 'CANCELED')), _negated=True), ('finished_at__isnull', True)), _connector='OR'), name='dhara_task_final_has_finished_at'), models.CheckConstraint(condition=models.Q(('priority__gte', -100), ('priority__lte', 100)), name='dhara_task_priority'), models.CheckConstraint(condition=models.Q(GreaterThanOrEqual(Least('max_attempts', 'failures', 'lost', 'interrupted', 'snoozed'), 0), LessThanOrEqual(Greatest('max_attempts', 'failures', 'lost', 'interrupted', 'snoozed'), 1000000000), ('lease__range', (0, 1000000000000000000)), ('max_attempts__gte', 1)), name='dhara_task_budgets'), models.CheckConstraint(condition=models.Q(GreaterThanOrEqual(Least('run_at', 'enqueued_at', 'started_at', 'attempted_at', 'finished_at', 'cancel_requested_at', 'expires_at'), FIRST), LessThanOrEqual(Greatest('run_at', 'enqueued_at', 'started_at', 'attempted_at', 'finished_at', 'cancel_requested_at', 'expires_at'), LAST)), name='dhara_task_times'), models.CheckConstraint(condition=models.Q(models.Q(('function', ''), _negated=True), models.Q(('queue', ''), _negated=True), models.Q(('backend', ''), _negated=True)), name='dhara_task_names'), models.UniqueConstraint(condition=models.Q(('idempotency_key__isnull', False)), fields=('function', 'idempotency_key'), name='dhara_task_key'), models.CheckConstraint(condition=models.Q(('lease_until__range', (FIRST, LAST))), name='dhara_task_lease_time')],
            },
        ),
        migrations.CreateModel(
            name='AppliedMigration',
            fields=[
                ('id', models.BigAutoField(primary_key=True, serialize=False)),
                ('app', models.CharField()),
                ('name', models.CharField()),
                ('digest', models.CharField(db_default='', help_text="A hash of the migration's syntax tree. Empty if the migration file was never found.")),
                ('file_may_go', models.BooleanField(db_default=False, help_text='Whether the migration file may be deleted, because it was squashed or its removal was accepted.')),
                ('recorded_at', models.DateTimeField(db_default=Now())),
                ('accepted_at', models.DateTimeField(help_text='When a user last accepted a change to the migration.', null=True)),
            ],
            options={
                'db_table': 'dhara_migration',
                'constraints': [models.UniqueConstraint(fields=('app', 'name'), name='dhara_migration_name'), models.CheckConstraint(condition=models.Q(('accepted_at__range', (FIRST, LAST)), ('recorded_at__range', (FIRST, LAST))), name='dhara_migration_times')],
            },
        ),
        migrations.CreateModel(
            name='BulkChange',
            fields=[
                ('id', models.UUIDField(default=uuid.uuid4, primary_key=True, serialize=False)),
                ('verb', models.CharField()),
                ('search', models.CharField(help_text='The search query, as the user entered it.')),
                ('arguments', models.JSONField(default=dict, help_text="The action's arguments, such as a queue, a priority or a number of seconds.")),
                ('reason', models.TextField(db_default='')),
                ('user_id', models.CharField(db_default='', help_text='The primary key of the user who started the change.')),
                ('user_name', models.CharField(db_default='')),
                ('cursor', models.UUIDField(help_text='The id of the last task that was processed.', null=True)),
                ('looked_at', models.BigIntegerField(db_default=0)),
                ('counts', models.JSONField(default=dict, help_text='The number of tasks for each outcome.')),
                ('created_at', models.DateTimeField(db_default=Now())),
                ('changed_at', models.DateTimeField(db_default=Now())),
                ('stopped_at', models.DateTimeField(help_text='When a user stopped the change, if it was stopped before finishing.', null=True)),
                ('finished_at', models.DateTimeField(null=True)),
            ],
            options={
                'db_table': 'dhara_bulk_change',
                'constraints': [models.CheckConstraint(condition=models.Q(('changed_at__range', (FIRST, LAST)), ('created_at__range', (FIRST, LAST)), ('finished_at__range', (FIRST, LAST)), ('stopped_at__range', (FIRST, LAST))), name='dhara_bulk_change_times')],
            },
        ),
        migrations.CreateModel(
            name='Quarter',
            fields=[
                ('id', models.BigAutoField(primary_key=True, serialize=False)),
                ('backend', models.CharField()),
                ('queue', models.CharField()),
                ('function', models.CharField()),
                ('completed', models.IntegerField(db_default=0)),
                ('failed', models.IntegerField(db_default=0)),
                ('dead', models.IntegerField(db_default=0)),
                ('canceled', models.IntegerField(db_default=0)),
                ('lost', models.IntegerField(db_default=0)),
                ('snoozed', models.IntegerField(db_default=0)),
                ('interrupted', models.IntegerField(db_default=0)),
                ('run_seconds', models.FloatField(db_default=0.0)),
                ('wait_seconds', models.FloatField(db_default=0.0)),
                ('run_histogram', models.JSONField(default=dict)),
                ('wait_histogram', models.JSONField(default=dict)),
                ('start', models.DateTimeField()),
            ],
            options={
                'db_table': 'dhara_quarter',
                'constraints': [models.UniqueConstraint(fields=('start', 'backend', 'queue', 'function'), name='dhara_quarter_key'), models.CheckConstraint(condition=models.Q(('start__range', (FIRST, LAST))), name='dhara_quarter_times')],
            },
        ),
        migrations.CreateModel(
            name='Token',
            fields=[
                ('id', models.BigAutoField(primary_key=True, serialize=False)),
                ('name', models.CharField(help_text='The person or service that uses the token.')),
                ('hint', models.CharField(help_text='The first few characters of the token, shown to help identify it.')),
                ('digest', models.BinaryField(help_text='The SHA-256 hash of the token.', unique=True)),
                ('scopes', models.JSONField(default=list, help_text='The granted scopes: any of read, enqueue, operate, send and logs.')),
                ('queues', models.JSONField(default=list, help_text='The queues that the token may access. An empty list allows all queues.')),
                ('created_at', models.DateTimeField(db_default=Now())),
                ('created_by', models.CharField(db_default='')),
                ('expires_at', models.DateTimeField(null=True)),
                ('used_at', models.DateTimeField(help_text='The approximate time when the token was last used.', null=True)),
                ('revoked_at', models.DateTimeField(null=True)),
            ],
            options={
                'db_table': 'dhara_token',
                'constraints': [models.CheckConstraint(condition=models.Q(('created_at__range', (FIRST, LAST)), ('expires_at__range', (FIRST, LAST)), ('revoked_at__range', (FIRST, LAST)), ('used_at__range', (FIRST, LAST))), name='dhara_token_times')],
            },
        ),
        migrations.CreateModel(
            name='ReaperContact',
            fields=[
                ('backend', models.CharField(primary_key=True, serialize=False)),
                ('seen_at', models.DateTimeField()),
                ('grace_until', models.DateTimeField(help_text='No tasks are rescued before this time, which gives workers time to renew their leases.')),
            ],
            options={
                'db_table': 'dhara_reaper',
                'constraints': [models.CheckConstraint(condition=models.Q(('grace_until__range', (FIRST, LAST)), ('seen_at__range', (FIRST, LAST))), name='dhara_reaper_times')],
            },
        ),
        migrations.CreateModel(
            name='Event',
            fields=[
                ('id', models.UUIDField(default=uuid.uuid4, editable=False, help_text='A version 7 (time-ordered) UUID.', primary_key=True, serialize=False)),
                ('backend', models.CharField(help_text='The alias (in TASKS) of the backend that stores the event.')),
                ('topic', models.CharField()),
                ('payload', models.JSONField(help_text="The event's arguments, or null if they are not stored.", null=True)),
                ('published_at', models.DateTimeField(db_default=Now())),
                ('kept_until', models.DateTimeField()),
                ('parent_id', models.UUIDField(help_text='The id of the task that published the event.', null=True)),
                ('tasks', models.JSONField(default=dict, help_text="Maps each subscriber's dotted path to the id of its task.")),
            ],
            options={
                'db_table': 'dhara_event',
                'permissions': (('replay_event', 'Can send events again'),),
                'indexes': [models.Index(fields=['backend', 'topic', 'published_at', 'id'], name='dhara_event_topic'), models.Index(fields=['kept_until'], name='dhara_event_kept')],
                'constraints': [models.CheckConstraint(condition=models.Q(('kept_until__range', (FIRST, LAST)), ('published_at__range', (FIRST, LAST))), name='dhara_event_times')],
            },
        ),
        migrations.CreateModel(
            name='Schedule',
            fields=[
                ('id', models.BigAutoField(primary_key=True, serialize=False)),
                ('backend', models.CharField(help_text='The alias (in TASKS) of the backend that runs the schedule.')),
                ('name', models.CharField()),
                ('source', models.CharField(choices=[('CODE', 'Code'), ('PROGRAM', 'Program'), ('ADMIN', 'Admin')], help_text='Where the schedule was defined. This determines where it can be edited.')),
                ('function', models.CharField(help_text='The dotted path of the function.')),
                ('payload', models.JSONField(help_text='{"args": [...], "kwargs": {...}}')),
                ('options', models.JSONField(default=dict, help_text="The task options that differ from the function's defaults.")),
                ('cron', models.CharField(db_default='', help_text='A cron expression, such as 0 3 * * *. Empty if the schedule uses an interval.')),
                ('every_seconds', models.FloatField(null=True)),
                ('time_zone', models.CharField(db_default='', help_text='A time zone, such as Europe/Berlin. If empty, the TIME_ZONE setting is used.')),
                ('starts_at', models.DateTimeField(null=True)),
                ('ends_at', models.DateTimeField(null=True)),
                ('makes_up', models.IntegerField(db_default=1, help_text='How many of the most recent missed runs to catch up on.')),
                ('may_overlap', models.BooleanField(db_default=False, help_text='Whether to run even if the previous task has not finished.')),
                ('jitter_seconds', models.FloatField(db_default=0.0)),
                ('created_at', models.DateTimeField(db_default=Now())),
                ('changed_at', models.DateTimeField(db_default=Now())),
                ('paused_at', models.DateTimeField(null=True)),
                ('revision', models.BigIntegerField(db_default=1)),
                ('next_slot', models.DateTimeField(help_text='The next scheduled time, or null if the schedule will not run again.', null=True)),
                ('due_at', models.DateTimeField(help_text='The next scheduled time plus its random delay (jitter).', null=True)),
                ('last_slot', models.DateTimeField(null=True)),
                ('last_task_id', models.UUIDField(null=True)),
                ('skipped', models.IntegerField(db_default=0, help_text='The number of consecutive runs skipped because the previous task had not finished.')),
                ('by_api', models.BooleanField(help_text='Whether a PROGRAM schedule was created through the HTTP API. Null if unknown.', null=True)),
            ],
            options={
                'db_table': 'dhara_schedule',
                'permissions': (('run_schedule', 'Can run a schedule now'), ('pause_schedule', 'Can pause and resume schedules')),
                'indexes': [models.Index(condition=models.Q(('paused_at__isnull', True)), fields=['backend', 'due_at'], name='dhara_schedule_due')],
                'constraints': [models.UniqueConstraint(fields=('backend', 'name'), name='dhara_schedule_name'), models.CheckConstraint(condition=models.Q(models.Q(models.Q(('cron', ''), _negated=True), ('every_seconds__isnull', True)), models.Q(('cron', ''), ('every_seconds__gt', 0)), _connector='OR'), name='dhara_schedule_rule'), models.CheckConstraint(condition=models.Q(('changed_at__range', (FIRST, LAST)), ('created_at__range', (FIRST, LAST)), ('due_at__range', (FIRST, LAST)), ('ends_at__range', (FIRST, LAST)), ('last_slot__range', (FIRST, LAST)), ('next_slot__range', (FIRST, LAST)), ('paused_at__range', (FIRST, LAST)), ('starts_at__range', (FIRST, LAST))), name='dhara_schedule_times')],
            },
        ),
        migrations.CreateModel(
            name='Slot',
            fields=[
                ('id', models.BigAutoField(primary_key=True, serialize=False)),
                ('schedule_id', models.BigIntegerField()),
                ('slot', models.DateTimeField()),
                ('outcome', models.CharField(choices=[('STARTED', 'Enqueued'), ('SKIPPED', 'Skipped: the previous task had not finished'), ('BY_HAND', 'Run manually')])),
                ('task_id', models.UUIDField(null=True)),
                ('at', models.DateTimeField(db_default=Now(), help_text='When a worker processed this scheduled run.')),
            ],
            options={
                'db_table': 'dhara_slot',
                'constraints': [models.UniqueConstraint(fields=('schedule_id', 'slot'), name='dhara_slot_once'), models.CheckConstraint(condition=models.Q(('at__range', (FIRST, LAST)), ('slot__range', (FIRST, LAST))), name='dhara_slot_times')],
            },
        ),
        migrations.CreateModel(
            name='UniqueKey',
            fields=[
                ('key', models.BinaryField(help_text='A hash of the function and the arguments that make the task unique.', primary_key=True, serialize=False)),
                ('task_id', models.UUIDField()),
                ('patience', models.FloatField(help_text='How long the task may be overdue, in seconds, before a new task can take over its key.')),
                ('expires_at', models.DateTimeField()),
            ],
            options={
                'db_table': 'dhara_unique',
                'indexes': [models.Index(fields=['expires_at'], name='dhara_unique_expires')],
                'constraints': [models.CheckConstraint(condition=models.Q(('expires_at__range', (FIRST, LAST))), name='dhara_unique_times')],
            },
        ),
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
                'constraints': [models.UniqueConstraint(fields=('backend', 'name', 'rule'), name='dhara_limit_rule'), models.CheckConstraint(condition=models.Q(('kept_until__range', (FIRST, LAST)), ('since__range', (FIRST, LAST))), name='dhara_limit_times')],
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
                ('holders', models.BinaryField(help_text='A stamp, followed by the ids of the tasks that had a slot then. See `limits/holders.py`.', null=True)),
            ],
            options={
                'db_table': 'dhara_limit_key',
                'default_permissions': (),
                'constraints': [models.CheckConstraint(condition=models.Q(('counted_at__range', (FIRST, LAST)), ('kept_until__range', (FIRST, LAST)), ('throttled_until__range', (FIRST, LAST))), name='dhara_limit_key_times')],
            },
        ),
        migrations.CreateModel(
            name='Link',
            fields=[
                ('pk', models.CompositePrimaryKey('upstream_id', 'owner_id', blank=True, editable=False, primary_key=True, serialize=False)),
                ('upstream_id', models.UUIDField()),
                ('owner_id', models.UUIDField()),
                ('kind', models.CharField(choices=[('AFTER', 'The owner task starts after the upstream task'), ('PART', 'Tasks that wait for the owner task also wait for the upstream task'), ('WATCH', "A process is waiting for the upstream task's result"), ('CALL', 'The owner task has called the upstream task in one of its steps')])),
                ('is_set', models.BooleanField(db_default=False, help_text='Whether `upstream_id` refers to a set of tasks.')),
                ('argument', models.UUIDField(help_text="The id that stands in for the upstream task in the owner task's arguments.", null=True)),
                ('status', models.SmallIntegerField(choices=[(0, 'Open'), (1, 'Dead'), (2, 'Canceled'), (3, 'Completed')], db_default=0)),
            ],
            options={
                'db_table': 'dhara_link',
                'default_permissions': (),
                'indexes': [models.Index(fields=['status', 'owner_id', 'upstream_id'], name='dhara_link_owner')],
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
                'constraints': [models.UniqueConstraint(fields=('backend', 'is_function', 'name', 'value'), name='dhara_override_key'), models.CheckConstraint(condition=models.Q(('number__range', (1, 1000000000))), name='dhara_override_number'), models.CheckConstraint(condition=models.Q(('paused_at__range', (FIRST, LAST)), ('paused_until__range', (FIRST, LAST))), name='dhara_override_times')],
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
                'constraints': [models.CheckConstraint(condition=models.Q(('due_at__range', (FIRST, LAST))), name='dhara_sweep_times')],
            },
        ),
        migrations.CreateModel(
            name='UniqueStart',
            fields=[
                ('key', models.BinaryField(primary_key=True, serialize=False)),
                ('task_id', models.UUIDField()),
                ('enqueued_at', models.DateTimeField(help_text="When the task was enqueued. This is a copy, because the task's row may be pruned.")),
                ('kept_until', models.DateTimeField()),
            ],
            options={
                'db_table': 'dhara_unique_start',
                'default_permissions': (),
                'indexes': [models.Index(fields=['kept_until'], name='dhara_unique_start_kept')],
                'constraints': [models.CheckConstraint(condition=models.Q(('enqueued_at__range', (FIRST, LAST)), ('kept_until__range', (FIRST, LAST))), name='dhara_unique_start_times')],
            },
        ),
        migrations.CreateModel(
            name='PruneCursor',
            fields=[
                ('id', models.BigAutoField(primary_key=True, serialize=False)),
                ('backend', models.CharField()),
                ('state', models.CharField()),
                ('passed_until', models.DateTimeField(help_text="The pruner's scan starts with the tasks that finished at this time.")),
                ('left_behind', models.JSONField(help_text='The ids of the tasks that finished earlier and have no `keep`.')),
            ],
            options={
                'db_table': 'dhara_prune_cursor',
                'default_permissions': (),
                'constraints': [models.UniqueConstraint(fields=('backend', 'state'), name='dhara_prune_cursor_key'), models.CheckConstraint(condition=models.Q(('passed_until__range', (FIRST, LAST))), name='dhara_prune_cursor_times')],
            },
        ),
        migrations.CreateModel(
            name='Step',
            fields=[
                ('pk', models.CompositePrimaryKey('task_id', 'kind', 'name', blank=True, editable=False, primary_key=True, serialize=False)),
                ('task_id', models.UUIDField()),
                ('kind', models.CharField(choices=[('STEP', 'Step'), ('EACH', 'Rows'), ('SLEEP', 'Sleep'), ('MESSAGE', 'Message'), ('CALL', 'Call')])),
                ('name', models.CharField()),
                ('state', models.CharField(choices=[('OPEN', 'Open'), ('SENT', 'Answered'), ('DONE', 'Done'), ('TIMED_OUT', 'Timed out'), ('FAILED', 'Failed')])),
                ('value', models.TextField(help_text="The step's value, as JSON.", null=True)),
                ('types', models.TextField(help_text='The type note of the value, as JSON, if it is not plain JSON.', null=True)),
                ('tasks', models.TextField(help_text='For a call, the ids of the called tasks, as a JSON list.', null=True)),
                ('deadline', models.DateTimeField(help_text='When a sleep ends or a wait times out.', null=True)),
                ('wakes', models.BooleanField(db_default=False, help_text='Whether the task still has to be woken for this message.')),
                ('lease', models.BigIntegerField(help_text='The run that last changed the step.', null=True)),
                ('started_at', models.DateTimeField()),
                ('ended_at', models.DateTimeField(null=True)),
            ],
            options={
                'db_table': 'dhara_step',
                'permissions': (('send_message', 'Can send messages to tasks'),),
                'default_permissions': (),
                'indexes': [models.Index(condition=models.Q(('state', 'OPEN')), fields=['kind', 'task_id'], name='dhara_step_open'), models.Index(condition=models.Q(('wakes', True)), fields=['task_id'], name='dhara_step_wakes')],
                'constraints': [models.CheckConstraint(condition=models.Q(('deadline__range', (FIRST, LAST)), ('ended_at__range', (FIRST, LAST)), ('started_at__range', (FIRST, LAST))), name='dhara_step_times')],
            },
        ),
        migrations.CreateModel(
            name='RunLog',
            fields=[
                ('pk', models.CompositePrimaryKey('task_id', 'lease', blank=True, editable=False, primary_key=True, serialize=False)),
                ('task_id', models.UUIDField()),
                ('lease', models.BigIntegerField(help_text="The task's lease number during this run.")),
                ('attempt', models.IntegerField(help_text='The attempt number, starting at 1.')),
                ('claimed_at', models.DateTimeField()),
                ('is_complete', models.BooleanField(help_text='False while the run lasts, and if its worker has died.')),
                ('has_failed', models.BooleanField(help_text='Whether the run has ended without completing or snoozing its task.')),
                ('total', models.BigIntegerField(help_text='The number of lines, including those that were left out.')),
                ('lines', models.JSONField(help_text='[[number, Unix time, level, logger, message], ...]')),
            ],
            options={
                'db_table': 'dhara_log',
                'permissions': (('view_log', 'Can view the logs of tasks'),),
                'default_permissions': (),
                'constraints': [models.CheckConstraint(condition=models.Q(('claimed_at__range', (FIRST, LAST))), name='dhara_log_times')],
            },
        ),
        migrations.CreateModel(
            name='AlertState',
            fields=[
                ('id', models.IntegerField(primary_key=True, serialize=False)),
                ('checked_at', models.DateTimeField(help_text='When the latest check began.')),
                ('incidents', models.JSONField()),
            ],
            options={
                'db_table': 'dhara_alert_state',
                'default_permissions': (),
                'constraints': [models.CheckConstraint(condition=models.Q(('checked_at__range', (FIRST, LAST))), name='dhara_alert_state_times')],
            },
        ),
        migrations.CreateModel(
            name='AlertMessage',
            fields=[
                ('id', models.BigAutoField(primary_key=True, serialize=False)),
                ('channel', models.CharField()),
                ('content', models.JSONField()),
                ('failures', models.IntegerField(db_default=0)),
                ('created_at', models.DateTimeField(db_default=Now())),
                ('due_at', models.DateTimeField(db_default=Now())),
                ('lease_until', models.DateTimeField(help_text='Until then, one process is sending the message.', null=True)),
            ],
            options={
                'db_table': 'dhara_alert',
                'default_permissions': (),
                'constraints': [models.CheckConstraint(condition=models.Q(('created_at__range', (FIRST, LAST)), ('due_at__range', (FIRST, LAST)), ('lease_until__range', (FIRST, LAST))), name='dhara_alert_times')],
            },
        ),
        migrations.CreateModel(
            name='Summary',
            fields=[
                ('start', models.DateTimeField(primary_key=True, serialize=False)),
                ('until', models.DateTimeField()),
                ('sums', models.TextField(help_text='JSON, which the server never has to parse.')),
            ],
            options={
                'db_table': 'dhara_summary',
                'default_permissions': (),
                'constraints': [models.CheckConstraint(condition=models.Q(('start__range', (FIRST, LAST)), ('until__range', (FIRST, LAST))), name='dhara_summary_times')],
            },
        ),
        RunDeferredSQL(),
        # The replaced migrations give the reasons for these storage parameters.
        PostgresSQL(
            """
                ALTER TABLE dhara_task SET (
                    fillfactor = 60,
                    autovacuum_vacuum_scale_factor = 0.02, autovacuum_vacuum_threshold = 1000,
                    autovacuum_vacuum_insert_scale_factor = 0.05,
                    autovacuum_analyze_scale_factor = 0.05, autovacuum_analyze_threshold = 1000,
                    autovacuum_vacuum_cost_delay = 1)
            """,
            model_name='task',
        ),
        PostgresSQL("ALTER TABLE dhara_worker SET (fillfactor = 50)", model_name='worker'),
        PostgresSQL("ALTER TABLE dhara_limit_key SET (fillfactor = 20)", model_name='limitkey'),
        PostgresSQL("ALTER INDEX dhara_limit_key_pkey SET (deduplicate_items = off)", model_name='limitkey'),
        PostgresSQL(
            """
                ALTER TABLE dhara_link SET (autovacuum_vacuum_scale_factor = 0.02, autovacuum_vacuum_threshold = 1000),
                    ALTER owner_id SET (n_distinct = -1), ALTER upstream_id SET (n_distinct = -1)
            """,
            model_name='link',
        ),
        KeepHeldTasks(),
    ]
