from django.db import migrations, models

from django_dhara.migrations._operations import AddIndexConcurrently
from django_dhara.models.retention import PostgresExpression

KEEP = (
    "(CASE WHEN (metadata #> '{dhara.options,keep}') BETWEEN '0' AND '3153600000' "
    "THEN (metadata #> '{dhara.options,keep}')::numeric(13, 3)::float8 END)"
)
SECTION = (
    "(CASE WHEN state = 'COMPLETED' AND metadata #> '{dhara.options,erase}' = 'true' THEN 'erase' "
    f"WHEN {KEEP} IS NULL THEN NULL WHEN idempotency_key IS NULL THEN 'keep' ELSE 'keyed' END)"
)
KEPT_UNTIL = f"(timezone('UTC', finished_at) + coalesce({KEEP}, 0) * interval '1 second')"
CONDITION = "(finished_at IS NOT NULL AND (metadata -> 'dhara.options') ?| '{keep,erase}')"


class Migration(migrations.Migration):

    # The index is built while tasks are written.
    atomic = False

    dependencies = [
        ('dhara', '0015_help_texts'),
    ]

    operations = [
        AddIndexConcurrently(
            model_name='task',
            index=models.Index(models.F('backend'), models.F('state'), PostgresExpression(SECTION), PostgresExpression(KEPT_UNTIL), models.F('finished_at'), condition=models.Q(PostgresExpression(CONDITION, models.BooleanField())), name='dhara_task_retention'),
        ),
    ]
