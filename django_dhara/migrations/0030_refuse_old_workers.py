from django.db import migrations, models

from django_dhara.migrations._operations import PostgresSQL

# Workers before 2.0 would apply the rules of 1.0 to a task of 2.0, so the trigger refuses their claims. It recognizes
# them by their ids, which are UUIDs of version 4. They can still renew their leases and store their outcomes.
FUNCTION = """
CREATE OR REPLACE FUNCTION dhara_refuse_old_worker() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    RAISE EXCEPTION 'The tables have been migrated to Dhara 2, so this worker takes no tasks. Replace it with a worker of Dhara 2.';
END
$$"""
TRIGGER = """
CREATE TRIGGER dhara_refuse_old_worker AFTER UPDATE OF lease ON dhara_task FOR EACH ROW
WHEN (get_byte(uuid_send(NEW.worker_id), 6) >> 4 = 4 AND NEW.state = 'RUNNING' AND NEW.lease > OLD.lease)
EXECUTE FUNCTION dhara_refuse_old_worker()"""


class Migration(migrations.Migration):

    dependencies = [
        ('dhara', '0029_survey'),
    ]

    # These share a transaction, so a failed migration leaves the old workers at work.
    operations = [
        PostgresSQL("SET LOCAL lock_timeout = '3s'", model_name='task'),
        migrations.AddField(
            model_name='task',
            name='table_format',
            field=models.SmallIntegerField(help_text='The table format of the version that enqueued the call. Null before 7.', null=True),
        ),
        PostgresSQL(FUNCTION, model_name='task', reverse_sql='DROP FUNCTION IF EXISTS dhara_refuse_old_worker()'),
        PostgresSQL(TRIGGER, model_name='task', reverse_sql='DROP TRIGGER IF EXISTS dhara_refuse_old_worker ON dhara_task'),
    ]
