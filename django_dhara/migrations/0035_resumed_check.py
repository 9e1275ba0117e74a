import datetime
from django.db import migrations, models

from django_dhara.migrations._operations import AddTimesCheck


class Migration(migrations.Migration):

    atomic = False

    dependencies = [
        ('dhara', '0034_breaker_evidence'),
    ]

    operations = [
        AddTimesCheck(
            model_name='queue',
            constraint=models.CheckConstraint(condition=models.Q(('resumed_at__range', (datetime.datetime(2, 1, 1, 0, 0, tzinfo=datetime.timezone.utc), datetime.datetime(9999, 1, 1, 0, 0, tzinfo=datetime.timezone.utc)))), name='dhara_queue_resumed'),
        ),
    ]
