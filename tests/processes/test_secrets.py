"""A planted secret is in no page, response, command output, log, report or stored error."""

import json
import re
from itertools import product
from uuid import uuid4

import pytest
from django.contrib import admin
from django.contrib.admin.utils import quote
from django.core.management import get_commands
from django.urls import URLResolver, reverse

import django_dhara.api.routes
from django_dhara import publish, schedules
from django_dhara.access import tokens
from django_dhara.admin.task_page.task_data import DOCUMENTS
from django_dhara.models import BulkChange, Task, Worker
from django_dhara.progress.links import make_grant
from tests.app import with_secrets
from tests.app.with_secrets import call_provider, leak, leak_async, rehearse
from tests.support.admin import a_client
from tests.support.api import Api, a_secret, rows
from tests.support.api_routes import DESCRIBED
from tests.support.polling import until

pytestmark = pytest.mark.thorough

SECRET = f"planted{uuid4().hex}"
CARD, PASSWORD, NESTED, KEY = (f"{SECRET}-{name}" for name in ("card", "password", "nested", "key"))
#: The columns that code reads back. A step's failure is replayed from `types`, and limits compare their keys.
WHOLE = {
    "Task": {"payload", "result", "checkpoint", "metadata", "idempotency_key", "line"},
    "Step": {"value", "types"},
    "Schedule": {"payload"},
    "Event": {"payload"},
    "BulkChange": {"search"},
}
#: The arguments of each command. `dhara_dev` only starts a worker, and `dhara_top` shows the text of `dhara_stats`.
COMMANDS = {
    "dhara_adopt": [[]],
    "dhara_alert": [[]],
    "dhara_dev": [["--help"]],
    "dhara_doctor": [[], ["--format=json"]],
    "dhara_health": [[]],
    "dhara_import": [["--help"]],
    "dhara_migrate": [[f"--dsn=postgresql+psycopg://user:{SECRET}@/shop"]],
    "dhara_pause": [[], ["--limit=secret-keys"]],
    "dhara_prune": [["--dry-run"]],
    "dhara_reaper": [["--once"]],
    "dhara_resume": [["--limit=secret-keys"]],
    "dhara_stats": [[], ["--format=json"]],
    "dhara_token": [["list"]],
    "dhara_top": [[]],
    "dhara_worker": [["--burst"]],
}


def plant():
    config = {"host": "example.com", "headers": [{"X-API-Key": NESTED}], "url": f"https://example.com/{NESTED}"}
    for then in "return", "fail", "cancel", "call":
        keyed = leak.using(idempotency_key=f"{then}-{PASSWORD}", metadata={"note": CARD})
        keyed.enqueue("Ann Lee", CARD, password=PASSWORD, config=config, then=then)
    leak_async.enqueue("Ann Lee", CARD)
    rehearse.enqueue("--", f"--password={PASSWORD}")
    rehearse.enqueue("--", "--password", PASSWORD)
    for _ in range(12):
        call_provider.enqueue("Ann Lee", KEY)
    publish(with_secrets.SIGNED_UP, customer="Ann Lee", card=CARD, password=PASSWORD)
    return schedules.set("secret", "@yearly", leak.bind("Ann Lee", CARD, config=config))


def admin_routes(patterns):
    for pattern in patterns:
        if isinstance(pattern, URLResolver):
            yield from admin_routes(pattern.url_patterns)
        elif (pattern.name or "").startswith("dhara_"):
            yield pattern.name, [*pattern.pattern.converters]


def addresses(template, examples):
    """Fill each `{name}` with each of its examples. A new parameter needs examples."""
    if not (parameter := re.search(r"\{(\w+)\}", template)):
        return [template]
    filled = (template.replace(parameter[0], str(value)) for value in examples[parameter[1]])
    return [address for each in filled for address in addresses(each, examples)]


def admin_addresses(examples):
    yield from ("/admin/", "/admin/dhara/")
    for name, parameters in admin_routes(admin.site.get_urls()):
        model = name.split("_")[1]
        choices = [examples[model if key.endswith("_id") else key] for key in parameters]
        for values in product(*choices):
            yield reverse(f"admin:{name}", args=values)
    for task in Task.objects.filter(state="DEAD"):
        group = f"backend=default&function={task.function}&error={task.error_class}&place={task.error_fingerprint}"
        yield f"{reverse('admin:dhara_task_dead_group')}?{group}"


def read_routes(schedule, change):
    """Return the response of each route of the admin and the API that can be read, for each kind of task."""
    tasks = Task.objects.order_by("function", "state", "idempotency_key").distinct(
        "function", "state", "idempotency_key"
    )
    ids, workers = [*tasks.values_list("id", flat=True)], [*Worker.objects.values_list("id", flat=True)]
    limits = [limit.name for limit in call_provider.limits]
    examples = {
        "task": ids,
        "document": DOCUMENTS,
        "command": [1],
        "signed": [make_grant(id_, show_message=True)[0].sign() for id_ in ids],
        "bulkchange": [change.pk],
        "event": [quote(f"default:{with_secrets.SIGNED_UP.name}")],
        "limit": [quote(f"default:{name}") for name in limits],
        "queue": [quote("default:default")],
        "schedule": [schedule.pk],
        "token": [tokens.create("shop", ["read"])[0].pk],
        "worker": workers,
    }
    client, api = a_client(superuser=True), Api(a_secret())
    responses = {address: client.get(address) for address in admin_addresses(examples)}
    names = [*limits, schedule.name, with_secrets.SIGNED_UP.name, "default"]
    examples = {"task_id": ids, "change_id": [change.pk], "worker_id": workers, "name": names}
    for path in (path for path, methods in DESCRIBED["paths"].items() if "get" in methods):
        found = {address: api.get(address) for address in addresses(path, examples)}
        if path == "/events":
            found = {path: api.get(f"{path}?topic={with_secrets.SIGNED_UP.name}")}
        assert 200 in {response.status_code for response in found.values()}, path
        responses |= found
    assert not [address for address, response in responses.items() if response.status_code >= 500]
    texts = {address: response.text for address, response in responses.items()}
    assert all("Ann Lee" in texts[address] for address in ("/admin/dhara/task/", "/events"))
    return texts


def run_commands(crew, env):
    assert COMMANDS.keys() == {name for name, app in get_commands().items() if app == django_dhara.__name__}
    for words in [["check", "--database=default"], *([name, *each] for name in COMMANDS for each in COMMANDS[name])]:
        (process := crew.run(*words, **env)).ends()
        yield " ".join(words).replace(SECRET, ""), process.log


@pytest.mark.parametrize("flags", [(), ("--processes=1",)], ids=["threads", "processes"])
def test_a_planted_secret_appears_nowhere(crew, tmp_path, flags):
    schedule, events, spans = plant(), tmp_path / "events", tmp_path / "spans"
    project = {"TASK_MODULES": [with_secrets.__name__], "SENTRY_ARGUMENTS": True}
    env = {"DHARA_TEST_SETTINGS": json.dumps(project)}
    observed = {"DHARA_TEST_LOG_LEVEL": "DEBUG", "DHARA_TEST_EVENTS": events, "DHARA_TEST_SPANS": spans}
    worker = crew.start(*flags, **env, **observed, DHARA_KEEP_LOGS="always")
    until(lambda: not Task.objects.exclude(function=call_provider.module_path).filter(finished_at=None).exists())
    worker.says("for a hidden key")
    assert worker.stop() == 0
    assert sorted(Task.objects.filter(function=leak.module_path).values_list("state", flat=True)) == [
        *("CANCELED", "COMPLETED", "COMPLETED", "DEAD")
    ]
    texts = {"worker": worker.log, "Sentry": events.read_text(), "OpenTelemetry": spans.read_text()}
    assert [place for place, text in texts.items() if "key=Ann Lee" not in text] == []
    assert not texts["Sentry"].count('"card": "\''), "a short secret would not be masked among the local variables"

    change = BulkChange.objects.create(verb="revive", search=f"payload.card:{CARD}", user_name="operator")
    for model, found in rows().items():
        for row in map(json.loads, found):
            is_key = model.startswith(("Limit", "Breaker", "Slot")) and model != "Slot"
            whole = {"value"} if model == "Step" and row["state"] == "FAILED" else set()
            whole = {"key"} if is_key else WHOLE.get(model, set()) - whole
            texts |= {f"{model}.{name} {uuid4()}": str(value) for name, value in row.items() if name not in whole}

    if not flags:  # pages and commands read the same rows in both cases
        texts |= read_routes(schedule, change) | dict(run_commands(crew, env))
    assert not {
        place: re.findall(f".{{0,60}}{SECRET[:12]}", text)[:2] for place, text in texts.items() if SECRET[:12] in text
    }


@pytest.mark.parametrize("words", [["dhara_worker"], ["dhara_doctor"], ["check"]], ids=" ".join)
def test_an_invalid_connection_string_is_refused_without_being_printed(crew, words):
    process = crew.run(*words, DHARA_LISTEN_DSN=f"postgresql+psycopg://user:{SECRET}@/shop")
    assert process.ends() != 0
    assert "DHARA_LISTEN_DSN must be a connection string" in process.log
    assert SECRET not in process.log
