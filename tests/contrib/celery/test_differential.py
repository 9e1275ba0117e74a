"""The cases in `differential` run on Celery with Redis and on Dhara, each with a real worker, and are compared."""

import json

import pytest

from tests.moving.shop import needs
from tests.support.moving import redis_url, shop  # noqa: F401
from tests.support.polling import TIMEOUT

pytestmark = [pytest.mark.slow, pytest.mark.peers, needs("celery")]

CASES = "tests.contrib.celery.differential"
SETTINGS = f"""
PACKAGE = {{!r}}
CELERY_BROKER_URL = CELERY_RESULT_BACKEND = {{!r}}
CELERY_IMPORTS = ["{CASES}.tasks"]
"""
RUN = f"from {CASES} import flows, runner\nrunner.main()"
CELERY_WORKER = f"celery -A {CASES}.project worker -c 3 -Q celery,first,other --without-mingle --without-gossip"


def finish(process):
    assert process.child.wait(4 * TIMEOUT) == 0, process.log.read_text()
    return process.log.read_text()


def faults(theirs, ours, log):
    """Outcomes are compared as text, so the order of keys and the types of numbers count."""
    wanted = {"celery": ours.get("celery", theirs["outcome"]), "dhara": ours.get("dhara", theirs["outcome"])}
    for side, found in (("celery", theirs["outcome"]), ("dhara", ours["outcome"])):
        if json.dumps(found) != json.dumps(wanted[side]):
            yield f"on {side}: {found}, not {wanted[side]}"
    warning, warnings = ours.get("warning"), ours["warnings"]
    if not (any(warning in each for each in warnings) if warning else warnings == []):
        yield f"warnings: {warnings}, not {warning}"
    if ours.get("logs", "") not in log:
        yield f"not logged: {ours['logs']}"


@pytest.mark.timeout(600)
def test_each_case_has_the_same_outcome_or_the_stated_difference(shop, redis_url):
    for release, package in (("old", "celery"), ("new", "django_dhara.contrib.celery")):
        shop.release(release, SETTINGS.format(package, redis_url), "", __init__=f"import {CASES}.project")
    shop.start("old", *CELERY_WORKER.split())
    on_celery = shop.python("old", RUN)
    shop.python("new", "", migrate=True).output()
    shop.start("new", "python", "manage.py", "dhara_worker", "--processes", "2")
    on_dhara = shop.python("new", RUN)
    _, log = finish(on_celery), finish(on_dhara)
    theirs, ours = (json.loads((shop.folder / release / "report.json").read_text()) for release in ("old", "new"))
    assert theirs.keys() == ours.keys()
    assert len(ours) > 150
    found = [f"{name}: {fault}" for name in ours for fault in faults(theirs[name], ours[name], log)]
    assert not found, "\n".join(found)
