"""The doctor and a starting worker warn if async functions could use up the connections."""

import pytest

from django_dhara.conf import Options
from django_dhara.health.connection_limits import count_for_coroutines
from django_dhara.lifecycle import QueueSelection

pytestmark = [pytest.mark.thorough, pytest.mark.postgresql]

WORKER = """INSERT INTO dhara_worker
    (id, backend, name, host, pid, version, queues, exclude_queues, concurrency, lease_seconds)
    VALUES (gen_random_uuid(), 'default', 'one', 'here', 1, '2.0.0', '{queues}', '[]', 10, 30)"""


@pytest.mark.usefixtures("stranger")
@pytest.mark.parametrize("owner", ["role stranger", "database {dbname}"])
def test_the_doctor_reports_a_low_limit_until_there_is_a_bound(patient, owner):
    owner = owner.format(**patient.database.parameters)
    patient.does(f"ALTER {owner} CONNECTION LIMIT 50")
    patient.options["ASYNC_CONNECTIONS"] = 0
    assert patient.has("dhara.D029").what == (
        "1 worker may open 113 connections, 100 of them for async functions, "
        f"but the limit is 50 (the connection limit of {owner})"
    )
    del patient.options["ASYNC_CONNECTIONS"]
    assert patient.is_well()


def test_the_doctor_adds_up_the_workers_that_serve_async_functions(patient):
    patient.options["ASYNC_CONNECTIONS"] = 0
    patient.does(*[WORKER.format(queues="[]")] * 2, WORKER.format(queues='["only plain"]'))
    assert patient.is_well()
    patient.does(WORKER.format(queues="[]"))
    assert patient.has("dhara.D029").what == (
        "4 workers may open 352 connections, 300 of them for async functions, but the limit is 297 (max_connections)"
    )


@pytest.mark.parametrize(("bound", "warnings"), [(0, 1), (10, 0)])
def test_a_worker_warns_unless_it_has_a_bound(crew, bound, warnings):
    worker = crew.run("dhara_worker", "--burst", "--async-concurrency", "400", DHARA_ASYNC_CONNECTIONS=bound)
    assert (worker.ends(), worker.log.count("for async functions, but the limit is 297")) == (0, warnings)


@pytest.mark.parametrize(("pool", "count"), [(True, 0), ({"max_size": 25}, 15), ({"min_size": 500}, 100)])
def test_the_pool_of_django_limits_the_count(settings, monkeypatch, pool, count):
    monkeypatch.setitem(settings.DATABASES["default"]["OPTIONS"], "pool", pool)
    assert count_for_coroutines(Options(async_connections=0), QueueSelection("default")) == count
