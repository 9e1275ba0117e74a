import django.db.models.functions.datetime
import uuid
from django.db import migrations, models


class Migration(migrations.Migration):

    dependencies = [
        ('dhara', '0014_unique_starts'),
    ]

    # Only help texts and the labels of choices change, so this migration sends no SQL.
    operations = [
        migrations.SeparateDatabaseAndState(
            state_operations=[
                migrations.AlterField(
                    model_name='appliedmigration',
                    name='accepted_at',
                    field=models.DateTimeField(help_text='When a user last accepted a change to the migration.', null=True),
                ),
                migrations.AlterField(
                    model_name='appliedmigration',
                    name='digest',
                    field=models.CharField(db_default='', help_text="A hash of the migration's syntax tree. Empty if the migration file was never found."),
                ),
                migrations.AlterField(
                    model_name='appliedmigration',
                    name='file_may_go',
                    field=models.BooleanField(db_default=False, help_text='Whether the migration file may be deleted, because it was squashed or its removal was accepted.'),
                ),
                migrations.AlterField(
                    model_name='attempt',
                    name='ended',
                    field=models.CharField(choices=[('FAILED', 'Failed'), ('TIMED_OUT', 'Timed out'), ('LOST', 'Lost'), ('INTERRUPTED', 'Interrupted too many times')]),
                ),
                migrations.AlterField(
                    model_name='attempt',
                    name='lease',
                    field=models.BigIntegerField(help_text="The task's lease number during this run."),
                ),
                migrations.AlterField(
                    model_name='attempt',
                    name='number',
                    field=models.IntegerField(help_text='The attempt number, starting at 1.'),
                ),
                migrations.AlterField(
                    model_name='bulkchange',
                    name='arguments',
                    field=models.JSONField(default=dict, help_text="The action's arguments, such as a queue, a priority or a number of seconds."),
                ),
                migrations.AlterField(
                    model_name='bulkchange',
                    name='counts',
                    field=models.JSONField(default=dict, help_text='The number of tasks for each outcome.'),
                ),
                migrations.AlterField(
                    model_name='bulkchange',
                    name='cursor',
                    field=models.UUIDField(help_text='The id of the last task that was processed.', null=True),
                ),
                migrations.AlterField(
                    model_name='bulkchange',
                    name='search',
                    field=models.CharField(help_text='The search query, as the user entered it.'),
                ),
                migrations.AlterField(
                    model_name='bulkchange',
                    name='stopped_at',
                    field=models.DateTimeField(help_text='When a user stopped the change, if it was stopped before finishing.', null=True),
                ),
                migrations.AlterField(
                    model_name='bulkchange',
                    name='user_id',
                    field=models.CharField(db_default='', help_text='The primary key of the user who started the change.'),
                ),
                migrations.AlterField(
                    model_name='command',
                    name='verb',
                    field=models.CharField(choices=[('CANCEL', 'Stop running a canceled task'), ('DRAIN', 'Stop claiming tasks, finish the running ones and exit'), ('STACKS', 'Report the stack trace of every thread')]),
                ),
                migrations.AlterField(
                    model_name='event',
                    name='backend',
                    field=models.CharField(help_text='The alias (in TASKS) of the backend that stores the event.'),
                ),
                migrations.AlterField(
                    model_name='event',
                    name='id',
                    field=models.UUIDField(default=uuid.uuid4, editable=False, help_text='A version 7 (time-ordered) UUID.', primary_key=True, serialize=False),
                ),
                migrations.AlterField(
                    model_name='event',
                    name='parent_id',
                    field=models.UUIDField(help_text='The id of the task that published the event.', null=True),
                ),
                migrations.AlterField(
                    model_name='event',
                    name='payload',
                    field=models.JSONField(help_text="The event's arguments, or null if they are not stored.", null=True),
                ),
                migrations.AlterField(
                    model_name='event',
                    name='tasks',
                    field=models.JSONField(default=dict, help_text="Maps each subscriber's dotted path to the id of its task."),
                ),
                migrations.AlterField(
                    model_name='limit',
                    name='functions',
                    field=models.JSONField(default=list, help_text='The dotted paths of the functions that use this limit.'),
                ),
                migrations.AlterField(
                    model_name='limit',
                    name='rule',
                    field=models.JSONField(help_text="The limit's value and options."),
                ),
                migrations.AlterField(
                    model_name='limit',
                    name='since',
                    field=models.DateTimeField(db_default=django.db.models.functions.datetime.Now(), help_text='When workers began declaring this rule without interruption.'),
                ),
                migrations.AlterField(
                    model_name='limit',
                    name='workers',
                    field=models.JSONField(default=list, help_text='The ids of the workers whose code declares this rule.'),
                ),
                migrations.AlterField(
                    model_name='limitkey',
                    name='key',
                    field=models.CharField(help_text='The name of the limit and the value of its `per` option, if any. See `limits/keys.py`.'),
                ),
                migrations.AlterField(
                    model_name='limitkey',
                    name='stamp',
                    field=models.UUIDField(help_text='A version id for optimistic locking. It changes on every update.'),
                ),
                migrations.AlterField(
                    model_name='limitkey',
                    name='tokens',
                    field=models.FloatField(help_text="The number of tokens in the rate limit's bucket at `counted_at`, or null if it is full.", null=True),
                ),
                migrations.AlterField(
                    model_name='link',
                    name='argument',
                    field=models.UUIDField(help_text="The id that stands in for the upstream task in the owner task's arguments.", null=True),
                ),
                migrations.AlterField(
                    model_name='link',
                    name='is_set',
                    field=models.BooleanField(db_default=False, help_text='Whether `upstream_id` refers to a set of tasks.'),
                ),
                migrations.AlterField(
                    model_name='link',
                    name='kind',
                    field=models.CharField(choices=[('AFTER', 'The owner task starts after the upstream task'), ('PART', 'Tasks that wait for the owner task also wait for the upstream task'), ('WATCH', "A process is waiting for the upstream task's result")]),
                ),
                migrations.AlterField(
                    model_name='override',
                    name='name',
                    field=models.CharField(help_text='The name of the limit, or the dotted path of the function.'),
                ),
                migrations.AlterField(
                    model_name='override',
                    name='number',
                    field=models.IntegerField(help_text="Overrides the limit's value as declared in code.", null=True),
                ),
                migrations.AlterField(
                    model_name='override',
                    name='paused_until',
                    field=models.DateTimeField(help_text='When the pause ends. If null, the pause lasts until someone resumes manually.', null=True),
                ),
                migrations.AlterField(
                    model_name='override',
                    name='reason',
                    field=models.CharField(db_default='', help_text='The reason for the pause.'),
                ),
                migrations.AlterField(
                    model_name='override',
                    name='value',
                    field=models.CharField(db_default='', help_text='The key to override. If empty, the override applies to the whole limit.'),
                ),
                migrations.AlterField(
                    model_name='reapercontact',
                    name='grace_until',
                    field=models.DateTimeField(help_text='No tasks are rescued before this time, which gives workers time to renew their leases.'),
                ),
                migrations.AlterField(
                    model_name='schedule',
                    name='backend',
                    field=models.CharField(help_text='The alias (in TASKS) of the backend that runs the schedule.'),
                ),
                migrations.AlterField(
                    model_name='schedule',
                    name='by_api',
                    field=models.BooleanField(help_text='Whether a PROGRAM schedule was created through the HTTP API. Null if unknown.', null=True),
                ),
                migrations.AlterField(
                    model_name='schedule',
                    name='cron',
                    field=models.CharField(db_default='', help_text='A cron expression, such as 0 3 * * *. Empty if the schedule uses an interval.'),
                ),
                migrations.AlterField(
                    model_name='schedule',
                    name='due_at',
                    field=models.DateTimeField(help_text='The next scheduled time plus its random delay (jitter).', null=True),
                ),
                migrations.AlterField(
                    model_name='schedule',
                    name='makes_up',
                    field=models.IntegerField(db_default=1, help_text='How many of the most recent missed runs to catch up on.'),
                ),
                migrations.AlterField(
                    model_name='schedule',
                    name='may_overlap',
                    field=models.BooleanField(db_default=False, help_text='Whether to run even if the previous task has not finished.'),
                ),
                migrations.AlterField(
                    model_name='schedule',
                    name='next_slot',
                    field=models.DateTimeField(help_text='The next scheduled time, or null if the schedule will not run again.', null=True),
                ),
                migrations.AlterField(
                    model_name='schedule',
                    name='options',
                    field=models.JSONField(default=dict, help_text="The task options that differ from the function's defaults."),
                ),
                migrations.AlterField(
                    model_name='schedule',
                    name='skipped',
                    field=models.IntegerField(db_default=0, help_text='The number of consecutive runs skipped because the previous task had not finished.'),
                ),
                migrations.AlterField(
                    model_name='schedule',
                    name='source',
                    field=models.CharField(choices=[('CODE', 'Code'), ('PROGRAM', 'Program'), ('ADMIN', 'Admin')], help_text='Where the schedule was defined. This determines where it can be edited.'),
                ),
                migrations.AlterField(
                    model_name='schedule',
                    name='time_zone',
                    field=models.CharField(db_default='', help_text='A time zone, such as Europe/Berlin. If empty, the TIME_ZONE setting is used.'),
                ),
                migrations.AlterField(
                    model_name='slot',
                    name='at',
                    field=models.DateTimeField(db_default=django.db.models.functions.datetime.Now(), help_text='When a worker processed this scheduled run.'),
                ),
                migrations.AlterField(
                    model_name='slot',
                    name='outcome',
                    field=models.CharField(choices=[('STARTED', 'Enqueued'), ('SKIPPED', 'Skipped: the previous task had not finished'), ('BY_HAND', 'Run manually')]),
                ),
                migrations.AlterField(
                    model_name='sweep',
                    name='place',
                    field=models.JSONField(help_text='The position at which the scan resumes, or null to start from the beginning.', null=True),
                ),
                migrations.AlterField(
                    model_name='task',
                    name='attempted_at',
                    field=models.DateTimeField(help_text='When the latest run started.', null=True),
                ),
                migrations.AlterField(
                    model_name='task',
                    name='awaits',
                    field=models.CharField(help_text='For a task that waits for other tasks, its `when` condition. Cleared once the condition is met.', null=True),
                ),
                migrations.AlterField(
                    model_name='task',
                    name='backend',
                    field=models.CharField(help_text='The alias (in TASKS) of the backend that enqueued the task.'),
                ),
                migrations.AlterField(
                    model_name='task',
                    name='checkpoint',
                    field=models.JSONField(help_text='State that the task saved for use in later attempts.', null=True),
                ),
                migrations.AlterField(
                    model_name='task',
                    name='error_class',
                    field=models.CharField(help_text="The dotted path of the most recent exception's class.", null=True),
                ),
                migrations.AlterField(
                    model_name='task',
                    name='error_fingerprint',
                    field=models.CharField(help_text='A hash that groups errors with the same class and code location.', null=True),
                ),
                migrations.AlterField(
                    model_name='task',
                    name='expires_at',
                    field=models.DateTimeField(help_text='The task is canceled if it has not started by this time.', null=True),
                ),
                migrations.AlterField(
                    model_name='task',
                    name='failures',
                    field=models.IntegerField(db_default=0, help_text='The number of runs that failed or timed out.'),
                ),
                migrations.AlterField(
                    model_name='task',
                    name='id',
                    field=models.UUIDField(default=uuid.uuid4, editable=False, help_text='A version 7 (time-ordered) UUID, generated when the task is enqueued.', primary_key=True, serialize=False),
                ),
                migrations.AlterField(
                    model_name='task',
                    name='idempotency_key',
                    field=models.CharField(help_text='A key that is unique among the stored tasks of the same function.', null=True),
                ),
                migrations.AlterField(
                    model_name='task',
                    name='interrupted',
                    field=models.IntegerField(db_default=0, help_text='The number of runs interrupted by a worker shutdown.'),
                ),
                migrations.AlterField(
                    model_name='task',
                    name='lease',
                    field=models.BigIntegerField(db_default=0, help_text="The latest run's number. It acts as a fencing token: writes from earlier runs are rejected."),
                ),
                migrations.AlterField(
                    model_name='task',
                    name='line',
                    field=models.CharField(help_text="The task's limit keys, each followed by a newline. See `limits/keys.py`.", null=True),
                ),
                migrations.AlterField(
                    model_name='task',
                    name='lost',
                    field=models.IntegerField(db_default=0, help_text='The number of runs whose lease expired.'),
                ),
                migrations.AlterField(
                    model_name='task',
                    name='metadata',
                    field=models.JSONField(help_text='Metadata supplied by the caller, and the trace context.', null=True),
                ),
                migrations.AlterField(
                    model_name='task',
                    name='parent_id',
                    field=models.UUIDField(help_text='The id of the task that enqueued this task.', null=True),
                ),
                migrations.AlterField(
                    model_name='task',
                    name='payload_hash',
                    field=models.BinaryField(help_text='A hash of the normalized payload, for tasks with an idempotency key.', null=True),
                ),
                migrations.AlterField(
                    model_name='task',
                    name='priority',
                    field=models.SmallIntegerField(db_default=0, help_text='From -100 to 100. Tasks with a higher priority run first.'),
                ),
                migrations.AlterField(
                    model_name='task',
                    name='reason',
                    field=models.CharField(help_text='Why the task was canceled automatically. Null if a user canceled it.', null=True),
                ),
                migrations.AlterField(
                    model_name='task',
                    name='run_at',
                    field=models.DateTimeField(db_default=django.db.models.functions.datetime.Now(), help_text='The earliest time at which the task may run.'),
                ),
                migrations.AlterField(
                    model_name='task',
                    name='snoozed',
                    field=models.IntegerField(db_default=0, help_text='The number of times the task postponed itself by raising Snooze.'),
                ),
                migrations.AlterField(
                    model_name='task',
                    name='started_at',
                    field=models.DateTimeField(help_text='When the first run started.', null=True),
                ),
                migrations.AlterField(
                    model_name='task',
                    name='timeout',
                    field=models.FloatField(help_text="The time limit for a run, in seconds. If null, the backend's TIMEOUT applies.", null=True),
                ),
                migrations.AlterField(
                    model_name='task',
                    name='worker_id',
                    field=models.UUIDField(help_text='The id of the worker that claimed the task most recently.', null=True),
                ),
                migrations.AlterField(
                    model_name='token',
                    name='digest',
                    field=models.BinaryField(help_text='The SHA-256 hash of the token.', unique=True),
                ),
                migrations.AlterField(
                    model_name='token',
                    name='hint',
                    field=models.CharField(help_text='The first few characters of the token, shown to help identify it.'),
                ),
                migrations.AlterField(
                    model_name='token',
                    name='name',
                    field=models.CharField(help_text='The person or service that uses the token.'),
                ),
                migrations.AlterField(
                    model_name='token',
                    name='queues',
                    field=models.JSONField(default=list, help_text='The queues that the token may access. An empty list allows all queues.'),
                ),
                migrations.AlterField(
                    model_name='token',
                    name='scopes',
                    field=models.JSONField(default=list, help_text='The granted scopes: any of read, enqueue, operate and send.'),
                ),
                migrations.AlterField(
                    model_name='token',
                    name='used_at',
                    field=models.DateTimeField(help_text='The approximate time when the token was last used.', null=True),
                ),
                migrations.AlterField(
                    model_name='uniquekey',
                    name='key',
                    field=models.BinaryField(help_text='A hash of the function and the arguments that make the task unique.', primary_key=True, serialize=False),
                ),
                migrations.AlterField(
                    model_name='uniquekey',
                    name='patience',
                    field=models.FloatField(help_text='How long the task may be overdue, in seconds, before a new task can take over its key.'),
                ),
                migrations.AlterField(
                    model_name='uniquestart',
                    name='enqueued_at',
                    field=models.DateTimeField(help_text="When the task was enqueued. This is a copy, because the task's row may be pruned."),
                ),
            ],
        ),
    ]
