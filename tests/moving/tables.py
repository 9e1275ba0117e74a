"""Other queues' tables, reduced to the columns that the import uses. The tests of the guides use the real tables."""

from io import StringIO

from django.core.management import call_command
from django.db import connection

from django_dhara import task

TASKS_DB, JOBS = "django_tasks_database_dbtaskresult", "procrastinate_jobs"
ORMQ, SCHEDULES = "django_q_ormq", "django_q_schedule"
BEAT = "django_celery_beat_periodictask"
ID, PATH = "id serial PRIMARY KEY", "text DEFAULT 'tests.moving.tables.mail'"
COLUMNS = {
    TASKS_DB: f"""id uuid PRIMARY KEY DEFAULT gen_random_uuid(), status text DEFAULT 'READY', task_path {PATH},
        args_kwargs jsonb DEFAULT '{{"args": [], "kwargs": {{}}}}', priority int DEFAULT 0, finished_at timestamptz,
        queue_name text DEFAULT 'default', run_after timestamptz DEFAULT '9999-01-01Z', traceback text DEFAULT '',
        enqueued_at timestamptz DEFAULT clock_timestamp(), exception_class_path text DEFAULT ''""",
    JOBS: f"""{ID}, status text DEFAULT 'todo', task_name {PATH}, args jsonb DEFAULT '{{}}', priority int DEFAULT 0,
        queue_name text DEFAULT 'default', lock text, queueing_lock text, scheduled_at timestamptz,
        attempts int DEFAULT 0""",
    ORMQ: f"{ID}, key text DEFAULT 'default', payload text, lock timestamptz DEFAULT now()",
    SCHEDULES: f"""{ID}, name text, func {PATH}, hook text, args text, kwargs text, schedule_type text DEFAULT 'D',
        minutes int, repeats int DEFAULT -1, next_run timestamptz DEFAULT '2090-01-31 02:15:42Z', cron text, task text,
        cluster text, intended_date_kwarg text""",
    BEAT: f"""{ID}, name text DEFAULT 'news', task {PATH}, args text DEFAULT '[]', kwargs text DEFAULT '{{}}',
        headers text DEFAULT '{{}}', queue text, exchange text, routing_key text, priority int, expires timestamptz,
        expire_seconds int, one_off bool DEFAULT false, start_time timestamptz, enabled bool DEFAULT true,
        last_run_at timestamptz, total_run_count int DEFAULT 0, date_changed timestamptz DEFAULT now(),
        description text DEFAULT '', interval_id int, crontab_id int, clocked_id int, solar_id int""",
    "django_celery_beat_intervalschedule": f"{ID}, every int, period text",
    "django_celery_beat_clockedschedule": f"{ID}, clocked_time timestamptz",
    "django_celery_beat_crontabschedule": f"""{ID}, minute text DEFAULT '*', hour text DEFAULT '*',
        day_of_month text DEFAULT '*', month_of_year text DEFAULT '*', day_of_week text DEFAULT '*',
        timezone text DEFAULT 'UTC'""",
}


@task(aliases=["gone.tasks.mail"])
def mail(to=None, subject=None): ...


def sql(statement, *values):
    with connection.cursor() as cursor:
        cursor.execute(statement, values)
        return cursor.fetchall() if cursor.description else None


def create(*tables):
    for table in tables:
        sql(f"CREATE TABLE {table} ({COLUMNS[table]})")


def add(table, **values):
    names, marks = ", ".join(["id", *values]), ", ".join(["DEFAULT", *["%s"] * len(values)])
    [[id_]] = sql(f"INSERT INTO {table} ({names}) VALUES ({marks}) RETURNING id", *values.values())
    return id_


def column(table, name):
    return [value for [value] in sql(f"SELECT {name} FROM {table} ORDER BY id")]


def dhara_import(*words):
    call_command("dhara_import", *words, stdout=(out := StringIO()))
    return out.getvalue()
