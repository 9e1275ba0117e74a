"""The queues that django_dhara is compared with, each at its best documented settings for the workload.

A driver is a program of a few lines in the peer's own environment; ``shared/`` holds what the Python ones share.
"""

from __future__ import annotations

from collections.abc import Mapping

import django
import psycopg

from benchmarks.contender import Contender
from benchmarks.peers.redis import count

_PSYCOPG = "psycopg[binary]==3.3.11"
_DJANGO = "Django==6.1.4"
#: Most of a real task's time is spent in these two packages, so Celery gets the versions that django_dhara runs with.
SAME_ORM = (f"Django=={django.__version__}", f"psycopg[binary]=={psycopg.__version__}")
_CELERY = ("celery[redis]==5.7.0", "redis==8.2.1", "hiredis==3.5.0", *SAME_ORM)


def _unacknowledged(variables: Mapping[str, str]) -> int:
    """The number of messages that are queued or held by a worker."""
    return count(variables["BENCH_REDIS"], ("LLEN", "celery"), ("HLEN", "unacked"))


PEERS: tuple[Contender, ...] = (
    Contender(
        name="graphile-worker",
        driver=("node", "peers/graphile-worker/driver.mjs"),
        # It needs Node 22 or later. The second package provides Node, whatever the machine has.
        requirements=("graphile-worker@0.18.1", "node@26.15.1"),
        ecosystem="node",
        remaining="SELECT count(*) FROM graphile_worker._private_jobs",
        settings="as on its performance page: 24 concurrent jobs, 25 connections, local queue 500, completions batched "
        "without delay; W5: concurrent jobs = slots, local queue slots + 1; finished jobs are deleted",
    ),
    Contender(
        name="pgqueuer",
        driver=("{python}", "peers/pgqueuer/driver.py"),
        requirements=("pgqueuer[asyncpg]==2.5.0", "asyncpg==0.32.0", "uvloop==0.24.0", _PSYCOPG),
        ecosystem="python",
        remaining="SELECT count(*) FROM pgqueuer",
        settings="asyncpg, uvloop, all tables logged, batch size 100; W5: batch size 1, max_concurrent_tasks = slots "
        "(a larger batch leaves slots idle until it is full); under a limit: batch size 1; "
        "finished jobs move to a log table",
        done="SELECT count(*) FROM pgqueuer_log WHERE status = 'successful'",
    ),
    Contender(
        name="celery",
        driver=("{python}", "peers/celery/driver.py"),
        requirements=_CELERY,
        ecosystem="python",
        remaining=_unacknowledged,
        settings="Redis, append-only file flushed every second; late acknowledgement, results ignored, no gossip, "
        "mingle or heartbeat; 20 threads, prefetch 128 each; W3: kombu's batch(); W5: threads = slots, prefetch 1; "
        "W19: 4 prefork processes or 10 threads, CONN_MAX_AGE=60, CELERY_DB_REUSE_MAX=1000, "
        "unless the row says otherwise; W28: default settings, prefork; W29: default settings, "
        "10 threads, autoretry_for, retry_backoff with jitter, 20 attempts",
        needs_redis=True,
        slow=0.2,
    ),
    Contender(
        name="celery-defaults",
        driver=("{python}", "peers/celery/driver.py", "--defaults"),
        requirements=_CELERY,
        ecosystem="python",
        remaining=_unacknowledged,
        settings="Redis as for `celery`; Celery's default settings: one prefork process for each core, early "
        "acknowledgement, prefetch 4, no result backend",
        needs_redis=True,
        slow=0.2,
        only=("W1", "W2", "W4"),
    ),
    Contender(
        name="celery-apps",
        driver=("{python}", "peers/celery-apps/driver.py"),
        # django-celery-beat does not allow Django 6.1.
        requirements=("celery==5.7.0", "django-celery-beat==2.9.0", "django-celery-results==2.6.0", _PSYCOPG),
        ecosystem="python",
        remaining="SELECT 0",
        settings="Celery with django-celery-beat and django-celery-results, on the newest Django that they allow",
        only=("W27",),
    ),
    Contender(
        name="celery-batches",
        driver=("{python}", "peers/celery-batches/driver.py"),
        # celery-batches does not allow Celery 5.7.
        requirements=(
            "celery-batches==0.11",
            "celery[redis]==5.6.3",
            "kombu==5.7.0",
            "redis==8.2.1",
            "hiredis==3.5.0",
            *SAME_ORM,
        ),
        ecosystem="python",
        remaining=_unacknowledged,
        settings="Redis and Celery as for `celery`; flush_every 500, flush_interval 2, 2 prefork processes, "
        "unlimited prefetch",
        needs_redis=True,
        only=("W30",),
    ),
    Contender(
        name="oban",
        driver=("{python}", "peers/oban/driver.py"),
        requirements=("oban==0.7.0", "uvloop==0.24.0", "psycopg-pool==3.3.4", _PSYCOPG),
        ecosystem="python",
        remaining="SELECT count(*) FROM oban_jobs WHERE state IN ('available', 'scheduled', 'executing', 'retryable')",
        settings="uvloop, its own pool of up to 10 connections, queue limit 500; W1: no ANALYZE; "
        "W5: queue limit = slots",
        done="SELECT count(*) FROM oban_jobs WHERE state = 'completed'",
        is_analyzed=False,
    ),
    Contender(
        name="procrastinate",
        driver=("{python}", "peers/procrastinate/driver.py"),
        requirements=("procrastinate==3.12.0", "psycopg-pool==3.3.4", _PSYCOPG),
        ecosystem="python",
        remaining="SELECT count(*) FROM procrastinate_jobs WHERE status IN ('todo', 'doing')",
        settings="async, pool of up to 10 connections, concurrency 10, finished jobs kept; W5: concurrency = slots",
        slow=0.1,
        done="SELECT count(*) FROM procrastinate_jobs WHERE status = 'succeeded'",
    ),
    Contender(
        name="dj-queue",
        driver=("{python}", "peers/dj-queue/driver.py"),
        requirements=("dj-queue==0.14.2", _DJANGO, _PSYCOPG),
        ecosystem="python",
        remaining="SELECT (SELECT count(*) FROM dj_queue_ready_executions) "
        "+ (SELECT count(*) FROM dj_queue_claimed_executions)",
        settings="CONN_MAX_AGE=None, async mode (threads in one process), LISTEN, finished jobs kept, 20 threads, "
        "prefetch_multiplier 20; W5: threads = slots, prefetch_multiplier 2",
        slow=0.2,
        done="SELECT count(*) FROM dj_queue_jobs WHERE finished_at IS NOT NULL",
    ),
    Contender(
        name="django-ox",
        driver=("{python}", "peers/django-ox/driver.py"),
        requirements=("django-ox==1.9.1", _DJANGO, _PSYCOPG),
        ecosystem="python",
        remaining="SELECT count(*) FROM django_ox_oxtask WHERE status IN ('READY', 'WAITING', 'RUNNING')",
        settings="CONN_MAX_AGE=None, 20 threads; W5: threads = slots; --interval 1 s, in W4 0.1 s",
        slow=0.1,
        done="SELECT count(*) FROM django_ox_oxtask WHERE status = 'SUCCESSFUL'",
    ),
    Contender(
        name="django-tasks-db",
        driver=("{python}", "peers/django-tasks-db/driver.py"),
        requirements=("django-tasks-db==0.13.0", _DJANGO, _PSYCOPG),
        ecosystem="python",
        remaining="SELECT count(*) FROM django_tasks_database_dbtaskresult WHERE status IN ('READY', 'RUNNING')",
        settings="CONN_MAX_AGE=None; a worker runs one task at a time, even in W5; --interval 1 s, in W4 0.1 s; "
        "W3: enqueue in one transaction, as there is no bulk call",
        slow=0.05,
        done="SELECT count(*) FROM django_tasks_database_dbtaskresult WHERE status = 'SUCCESSFUL'",
    ),
    Contender(
        name="dbos",
        driver=("{python}", "peers/dbos/driver.py"),
        requirements=("dbos==3.9.0", _PSYCOPG),
        ecosystem="python",
        remaining="SELECT count(*) FROM dbos.workflow_status WHERE status IN ('ENQUEUED', 'PENDING')",
        settings="synchronous workflows on a queue with worker_concurrency = slots, polled every 0.1 s",
        slow=0.2,
        only=("W22",),
    ),
    Contender(
        name="django-absurd",
        driver=("{python}", "peers/django-absurd/driver.py"),
        requirements=("django-absurd==1.0.1", _DJANGO, _PSYCOPG),
        ecosystem="python",
        remaining="SELECT count(*) FROM absurd.t_default WHERE state IN ('pending', 'running')",
        settings="CONN_MAX_AGE=None, synchronous tasks, --concurrency = slots, --poll-interval 0.1",
        slow=0.2,
        only=("W22",),
    ),
)
