from datetime import datetime, timezone

from django.db import migrations, models
from django.db.models.functions import Greatest, Least
from django.db.models.lookups import GreaterThanOrEqual, LessThanOrEqual

from django_dhara.migrations._operations import AddTimesCheck, ReplaceTimesCheck

READABLE = datetime(2, 1, 1, tzinfo=timezone.utc), datetime(9999, 1, 1, tzinfo=timezone.utc)
TIMES = 'run_at', 'enqueued_at', 'started_at', 'attempted_at', 'finished_at', 'cancel_requested_at', 'expires_at'


class Migration(migrations.Migration):

    # Each table is locked only for a moment, and not while its rows are validated.
    atomic = False

    dependencies = [
        ('dhara', '0012_schedule_owners'),
    ]

    operations = [
        AddTimesCheck(
            model_name='appliedmigration',
            constraint=models.CheckConstraint(condition=models.Q(('accepted_at__range', READABLE), ('recorded_at__range', READABLE)), name='dhara_migration_times'),
        ),
        AddTimesCheck(
            model_name='reapercontact',
            constraint=models.CheckConstraint(condition=models.Q(('grace_until__range', READABLE), ('seen_at__range', READABLE)), name='dhara_reaper_times'),
        ),
        ReplaceTimesCheck(
            model_name='task',
            name='dhara_task_times',
            constraint=models.CheckConstraint(condition=models.Q(GreaterThanOrEqual(Least(*TIMES), READABLE[0]), LessThanOrEqual(Greatest(*TIMES), READABLE[1])), name='dhara_task_times'),
        ),
    ]
