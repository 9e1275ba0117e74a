"""Runs Schemathesis against the live API. Every response must match the OpenAPI document, and none may be a 500."""

import json
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path
from urllib.request import Request, urlopen

import pytest

from django_dhara.access import tokens
from django_dhara.models import Task
from tests.support.api import BASE, a_secret
from tests.support.effort import times
from tests.support.rows import a_task

# Schemathesis runs as a subprocess. `importorskip` would needlessly import it in every pytest process.
pytestmark = [pytest.mark.thorough, pytest.mark.skipif(not find_spec("schemathesis"), reason="needs schemathesis")]

SECONDS = times(5)
#: `positive_data_acceptance` is left out, because some values match the schema but are still invalid, such as a queue
#: name with a comma or a function that does not exist.
CHECKS = (
    "not_a_server_error,status_code_conformance,content_type_conformance,response_headers_conformance,"
    "response_schema_conformance,negative_data_rejection,unsupported_method,allow_header_conformance,"
    "missing_required_header,ignored_auth"
)


def described(address, secret):
    """Returns the OpenAPI document, narrowed to a real function and its arguments, which random input would miss."""
    request = Request(f"{address}{BASE}/openapi.json", headers={"Authorization": f"Bearer {secret}"})
    with urlopen(request) as response:
        document = json.load(response)
    fields = document["components"]["schemas"]["NewTask"]["properties"]
    fields["type"] = {"enum": ["tests.app.tasks.add"]}
    # The API must refuse values outside the narrowed schema, or Schemathesis reports a correct response as a failure.
    fields["payload"] = {"type": "object", "properties": {"a": {}, "b": {}}, "required": ["a"]}
    fields["payload"]["additionalProperties"] = False
    fields["idempotency_key"] = {"anyOf": [{"enum": ["one", "two"]}, fields["idempotency_key"]]}
    schedule = document["components"]["schemas"]["NewSchedule"]["properties"]
    schedule |= {"type": fields["type"], "payload": fields["payload"]}
    return document


@pytest.mark.timeout(SECONDS + 240)
@pytest.mark.parametrize(
    "scopes", [tokens.SCOPES, pytest.param(("read",), marks=pytest.mark.slow)], ids=["all scopes", "read only"]
)
def test_schemathesis_finds_nothing(live_server, tmp_path, settings, scopes):
    settings.DHARA = {"API_FAILURES_PER_MINUTE": 0}
    for state in ("PENDING", "RUNNING", "COMPLETED", "DEAD", "CANCELED"):
        for _ in range(5):
            a_task(state)
    secret = a_secret(*scopes)
    before = sorted(Task.objects.values_list("id", "state"))
    (tmp_path / "openapi.json").write_text(json.dumps(described(live_server.url, secret)))
    run = subprocess.run(
        [
            str(Path(sys.executable).with_name("schemathesis")), "run", str(tmp_path / "openapi.json"),
            "--url", live_server.url, "--header", f"Authorization: Bearer {secret}", "--checks", CHECKS,
            "--max-time", str(SECONDS), "--continue-on-failure", "--no-color", "--warnings", "off",
            "--suppress-health-check", "all",
        ],
        cwd=tmp_path, capture_output=True, text=True, timeout=SECONDS + 200,
    )  # fmt: skip
    assert run.returncode == 0, run.stdout[-12_000:] + run.stderr[-2000:]
    if scopes == ("read",):
        assert sorted(Task.objects.values_list("id", "state")) == before
