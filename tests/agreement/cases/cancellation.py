import asyncio
from contextlib import suppress
from pathlib import Path

from django_dhara import cancel, task
from django_dhara.testing import simulate_cancel
from tests.app.models import Effect
from tests.support.polling import until


def get_canceled(context, folder):
    Path(folder, context.task_result.id).touch() if folder else simulate_cancel()


@task(takes_context=True, atomic=True)
def imports(context, folder):
    Effect.objects.create(task="half")
    get_canceled(context, folder)
    until(lambda: context.canceled)


@task(takes_context=True)
async def crawls(context, folder):
    get_canceled(context, folder)
    with suppress(asyncio.CancelledError):
        await asyncio.sleep(600)


@task
def announces():
    pass


def check(site):
    folder = site.fixture("tmp_path")
    results = [each.enqueue(str(folder) if site.runner == "worker" else "") for each in (imports, crawls)]
    dependent = announces.using(after=results).enqueue()
    if site.runner == "worker":
        site.start()
        until(lambda: all((folder / each.id).exists() for each in results))
        assert cancel(results) == ["requested"] * 2
        until(lambda: all(each.refresh() or each.is_finished for each in (*results, dependent)))
    else:
        site.run(*results, dependent)
    assert {each.state for each in (*results, dependent)} == {"CANCELED"}
    assert not Effect.objects.exists()
