from datetime import datetime, timezone

from django.db import migrations, models
from django.db.models.functions import Greatest, Least, Left, StrIndex
from django.db.models.lookups import GreaterThanOrEqual, LessThanOrEqual

from django_dhara.migrations._operations import AddIndexConcurrently, ReplaceCheck

FIRST, LAST = datetime(2, 1, 1, tzinfo=timezone.utc), datetime(9999, 1, 1, tzinfo=timezone.utc)
COUNTS = 'max_attempts', 'failures', 'lost', 'interrupted', 'snoozed'
TIMES = 'run_at', 'enqueued_at', 'started_at', 'attempted_at', 'finished_at', 'cancel_requested_at'


class Migration(migrations.Migration):

    # The indexes are built while tasks are written.
    atomic = False

    dependencies = [
        ('dhara', '0009_held_columns'),
    ]

    operations = [
        AddIndexConcurrently(
            model_name='task',
            index=models.Index(condition=models.Q(('awaits__isnull', True), ('state', 'HELD')), fields=['backend', 'queue', 'function', 'priority', 'line', 'run_at', 'id'], name='dhara_task_lines'),
        ),
        AddIndexConcurrently(
            model_name='task',
            index=models.Index(models.F('backend'), models.F('state'), Left('line', StrIndex('line', models.Value('\n'))), models.F('enqueued_at'), models.F('id'), condition=models.Q(('awaits__isnull', True), ('finished_at__isnull', True), ('line__isnull', False)), name='dhara_task_limited'),
        ),
        AddIndexConcurrently(
            model_name='task',
            index=models.Index(condition=models.Q(('awaits__isnull', False), ('state', 'HELD')), fields=['id'], name='dhara_task_awaiting'),
        ),
        AddIndexConcurrently(
            model_name='task',
            index=models.Index(condition=models.Q(('expires_at__isnull', False), ('finished_at__isnull', True), ('started_at__isnull', True)), fields=['backend', 'expires_at'], name='dhara_task_expiring'),
        ),
        ReplaceCheck(
            model_name='task',
            name='dhara_task_state',
            constraint=models.CheckConstraint(condition=models.Q(models.Q(('awaits__isnull', True), ('state__in', ('PENDING', 'RUNNING', 'COMPLETED', 'DEAD'))), ('state__in', ('HELD', 'CANCELED')), _connector='OR'), name='dhara_task_state'),
        ),
        # The same conditions in fewer terms. That saves an INSERT as much time as the new indexes cost it.
        ReplaceCheck(
            model_name='task',
            name='dhara_task_budgets',
            constraint=models.CheckConstraint(condition=models.Q(GreaterThanOrEqual(Least(*COUNTS), 0), LessThanOrEqual(Greatest(*COUNTS), 10**9), ('lease__range', (0, 10**18)), ('max_attempts__gte', 1)), name='dhara_task_budgets'),
        ),
        ReplaceCheck(
            model_name='task',
            name='dhara_task_times',
            constraint=models.CheckConstraint(condition=models.Q(GreaterThanOrEqual(Least(*TIMES), FIRST), LessThanOrEqual(Greatest(*TIMES), LAST)), name='dhara_task_times'),
        ),
    ]
