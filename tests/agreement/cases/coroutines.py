import asyncio

from django_dhara import task
from tests.app.models import Effect
from tests.support.polling import until

NOT_WITH = dict.fromkeys(["database", "memory"], "run_all() runs one function at a time, on the test's connection")


@task
async def queries_and_waits():
    await Effect.objects.acreate(task="query")
    await asyncio.sleep(600)


def check(site):
    site.start("--concurrency", "2", DHARA_TEST_DATABASE='{"OPTIONS": {"application_name": "function"}}')
    for _ in range(6):
        queries_and_waits.enqueue()
    until(lambda: Effect.objects.count() == 6)
    until(lambda: len(site.fixture("database").sessions("function")) <= 2)
