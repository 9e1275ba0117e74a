from django.db import migrations

from django_dhara.migrations._operations import BriefSQL

# Workers before 2.0 would apply the rules of 1.0 to a task of 2.0. These triggers keep them from starting and from
# claiming. A worker that is already running can still renew its leases and store its outcomes.
FUNCTION = """
CREATE OR REPLACE FUNCTION dhara_refuse_old_worker() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    IF TG_OP = 'UPDATE' THEN
        IF NOT EXISTS (SELECT FROM dhara_worker WHERE id = NEW.worker_id AND version ~ '^[01][.]') THEN
            RETURN NULL;
        END IF;
    END IF;
    RAISE EXCEPTION 'The tables have been migrated to Dhara 2, so this worker takes no tasks. Replace it with a worker of Dhara 2.';
END
$$"""
# Every claim increases the lease. The ids of old workers are UUIDs of version 4, so newer ones skip the function.
ON_CLAIM = """
CREATE OR REPLACE TRIGGER dhara_refuse_old_worker AFTER UPDATE OF lease ON dhara_task FOR EACH ROW
WHEN (get_byte(uuid_send(NEW.worker_id), 6) >> 4 = 4 AND NEW.state = 'RUNNING' AND NEW.lease > OLD.lease)
EXECUTE FUNCTION dhara_refuse_old_worker()"""
# A row with an earlier heartbeat is only being copied, as by `loaddata`.
ON_START = """
CREATE OR REPLACE TRIGGER dhara_refuse_old_worker AFTER INSERT ON dhara_worker FOR EACH ROW
WHEN (NEW.version ~ '^[01][.]' AND NEW.heartbeat_at = statement_timestamp())
EXECUTE FUNCTION dhara_refuse_old_worker()"""


class Migration(migrations.Migration):

    atomic = False

    dependencies = [
        ('dhara', '0029_survey'),
    ]

    operations = [
        BriefSQL(
            [FUNCTION, ON_CLAIM, ON_START],
            [
                'DROP TRIGGER IF EXISTS dhara_refuse_old_worker ON dhara_worker',
                'DROP TRIGGER IF EXISTS dhara_refuse_old_worker ON dhara_task',
                'DROP FUNCTION IF EXISTS dhara_refuse_old_worker()',
            ],
            model_name='task',
        ),
    ]
