"""Runs the curl examples of the HTTP API against a live server, and compares the responses with the manual."""

import json
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from django_dhara import task
from django_dhara.events import topics
from django_dhara.models import Task
from tests.support.api import BASE, a_secret
from tests.support.polling import TIMEOUT

pytestmark = pytest.mark.thorough

DOCS = Path(__file__).resolve().parents[2] / "docs"
#: The examples of the reference continue those of the guide.
PAGES = ["howto/http-api.md", "reference/http-requests.md"]
TEXT = "".join((DOCS / page).read_text(encoding="utf-8") for page in PAGES)
#: Each example, and the answer below it, if there is one.
EXAMPLES = re.findall(r"^```sh\n(.*?)^```\n(?:\n```json\n(.*?)^```)?", TEXT, flags=re.MULTILINE | re.DOTALL)
MARK = "-- the next example --"


@task
def send_receipt(order_id: int) -> None:
    """The pages use `shop.tasks`, which is this module here."""


def agrees(told, answered):
    """Returns whether the response matches the page. Extra fields are allowed, and `...` matches anything."""
    if told == "...":
        return True
    if isinstance(told, dict):
        return all(name in answered and agrees(value, answered[name]) for name, value in told.items())
    if told == ["..."]:
        return isinstance(answered, list)
    return told == answered


@pytest.mark.skipif(not shutil.which("curl"), reason="needs curl")
def test_the_examples_run_and_are_answered_as_the_page_says(live_server, tmp_path, monkeypatch):
    monkeypatch.setattr(topics, "_subscribers", {})  # the example of an event would leave tasks behind
    script = f"\necho '{MARK}'\n".join(code for code, _ in EXAMPLES).replace("shop.tasks", __name__)
    run = subprocess.run(
        ["bash", "-eu", "-o", "pipefail", "-c", script],
        cwd=tmp_path,
        env={"PATH": "/usr/bin:/bin:/usr/local/bin", "API": f"{live_server.url}{BASE}", "TOKEN": a_secret()},
        capture_output=True,
        text=True,
        timeout=TIMEOUT,
    )
    assert run.returncode == 0, run.stdout + run.stderr
    outputs = run.stdout.split(MARK)
    for (code, told), output in zip(EXAMPLES, outputs, strict=True):
        if told:
            expected = json.loads(told.replace("shop.tasks", __name__))
            assert agrees(expected, json.loads(output)), (code, output)
    assert set(Task.objects.values_list("state", flat=True)) == {"CANCELED"}


def test_most_examples_show_an_answer():
    assert len(EXAMPLES) >= 7
    assert sum(bool(told) for _, told in EXAMPLES) >= 5
