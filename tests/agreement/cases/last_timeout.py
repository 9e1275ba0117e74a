from asyncio import CancelledError
from contextlib import suppress
from pathlib import Path

from django_dhara import task
from tests.app.models import Effect
from tests.support.polling import until

NOT_WITH = dict.fromkeys(["database", "memory"], "run_all() notices a timeout only when the function has ended")


@task(max_attempts=1, timeout=2)
def writes_late(folder):
    try:
        with suppress(CancelledError):
            until(Path(folder, "go").exists)
        Effect.objects.create(task="late")
    finally:
        Path(folder, "ended").touch()


def check(site):
    folder = site.fixture("tmp_path")
    result = writes_late.enqueue(str(folder))
    site.start()
    until(lambda: result.refresh() or result.state == "DEAD")
    (folder / "go").touch()
    until((folder / "ended").exists)
    assert not Effect.objects.exists()
