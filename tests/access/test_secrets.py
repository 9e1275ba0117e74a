"""Secrets are hidden without any setting, and code still gets them. `tests/processes/test_secrets.py` plants one."""

import json
import logging
from dataclasses import dataclass
from subprocess import CalledProcessError
from traceback import format_exception

import pydantic
import pytest
from django.contrib.admin.models import LogEntry
from django.core.exceptions import ImproperlyConfigured
from django.core.management.sql import emit_post_migrate_signal
from django.utils import timezone
from django.views.decorators.debug import sensitive_variables

from django_dhara import cancel, enqueue_many, schedules, search, task
from django_dhara.access import redaction
from django_dhara.api.guesses import MAX_CONFLICTS
from django_dhara.conf.options import read_options
from django_dhara.encoding.masking import Secrets
from django_dhara.errors import IdempotencyConflict
from django_dhara.lifecycle.current import current_run
from django_dhara.logs import capture
from django_dhara.models import Attempt, BulkChange, Task
from django_dhara.run import execution
from django_dhara.run.state import Inputs
from django_dhara.search.conditions import conditions
from django_dhara.telemetry import log_events, log_lines
from django_dhara.testing import run_all
from tests.app.models import Parcel
from tests.app.with_secrets import fail, leak, leak_async, log_in, rehearse
from tests.support.admin import LIST, a_client, button, group_of, page_of, shown
from tests.support.api import Api, a_secret, problem
from tests.support.rows import a_task
from tests.support.runs import a_run

SECRET = "hunter" + "2/ü x"
HIDE_ALL = "tests.logs.test_secrets.hide_all"


@task
def anything(*args, **kwargs): ...


@task
@sensitive_variables()
def everything(first, *rest, **more): ...


@task(max_attempts=1)
def connect(host, config, token=SECRET):
    fail(token)


@task
def weigh(parcel: Parcel, count=0): ...


@task
def redeem(token: Parcel): ...


def found(text):
    return Task.objects.filter(conditions(search.parse(text), "default", timezone.now())).count()


def submit(client, action, row, **arguments):
    page = client.get(button(action, row)).context
    data = {field.html_name: field.value() or "" for field in page["arguments"]} | page["hidden"]
    data |= {f"argument-{name}": text for name, text in arguments.items()}
    return client.post(button(action, row), data, follow=True)


def shown_call(result):
    return Api(a_secret()).get(f"/tasks/{result.id}").json()["payload"]


@pytest.mark.parametrize(
    ("is_secret", "names"),
    [
        (True, "password newPassword password1 PASSWORD client_secret token csrftoken api_key X-API-Key apiKey"),
        (True, "Authorization credentials access_tokens private_key"),
        (False, "author_id max_tokens MAX_TOKENS maxTokens secretary tokenizer key passenger"),
    ],
)
def test_pages_and_searches_agree_on_the_names_of_secrets(db, is_secret, names):
    for number, name in enumerate(names.split()):
        result = anything.enqueue([{name: {"a": f"n{number}"}}], order=26, **{name: f"k{number}"})
        shown_text = json.dumps(shown_call(result))
        for value in f"n{number}", f"k{number}":
            assert (value in shown_text, found(value)) == (not is_secret, not is_secret), name
    assert found("26") == found("payload.order:26") == len(names.split())


@pytest.mark.parametrize(
    ("call", "args"),
    [
        (leak.bind("ann", "4111"), ["ann", "…"]),
        (leak_async.bind("ann", "4111"), ["ann", "…"]),
        (log_in.bind("ann", "4111"), ["ann", "…"]),
        (everything.bind("4111", 4111), ["…", "…"]),
        (anything.bind("ann", "--db-password", "4111"), ["ann", "--db-password", "…"]),
        (anything.bind("ann", "--token=4111"), ["ann", "--token=…"]),
    ],
    ids=lambda value: "",
)
def test_a_positional_secret_is_hidden_and_not_found(db, call, args):
    [result] = enqueue_many([call])
    assert shown_call(result)["args"] == args
    assert [*map(found, ["4111", "payload.1:4111", "payload.card:4111", '"--token=4111"', "-4111"])] == [0, 0, 0, 0, 1]
    assert found("ann") == ("ann" in args)
    assert "4111" not in repr(call)


@pytest.mark.parametrize("function", ["shop.gone", anything.module_path])
def test_a_secret_stays_hidden_after_its_function_has_changed(db, function):
    result = log_in.enqueue("ann", SECRET)
    Task.objects.update(function=function)
    assert shown_call(result)["args"] == ["ann", "…"]
    assert (found(f'"{SECRET}"'), found("ann")) == (0, 1)
    client = a_client("view_task")
    assert "hunter" not in shown(client.get(LIST)) + shown(client.get(f"{LIST}{result.id}/change/"))


def test_a_search_does_not_match_a_value_that_contains_a_secret(db):
    start = "https://example.com/a/rather/long/path/to/"
    config = {"a": "x" * 40, "password": SECRET, "same": 7}
    result = connect.using(idempotency_key=f"k{SECRET}").enqueue(f"{start}hunter2%2F%C3%BC%20x", config, 7)
    assert shown_call(result)["args"][0] == f"{start}…"
    text = json.dumps(json.dumps({"a": "x" * 40})[:37] + "…", ensure_ascii=False)
    assert [*map(found, [f"payload.config:{text}", f'host="{start}hun…"', "key:khunt*"])] == [0, 0, 0]
    assert [*map(found, [f'host="{start[:40]}…"', "config.same=7", "7"])] == [1, 1, 1]
    with pytest.raises(search.SearchError, match="password”, because it is a secret"):
        search.parse("config.password=x")


def test_an_object_is_not_found_as_a_secret(db):
    parcel = Parcel.objects.create()
    redeem.enqueue(parcel), weigh.enqueue(parcel, "a token")
    assert found(f"object:app.parcel:{parcel.pk}") == 1


def test_secrets_are_hidden_after_redact_has_run(settings):
    settings.DHARA = {"REDACT": "tests.access.test_celery_mail.unchanged"}
    text = json.dumps({"args": [f"a {SECRET}"], "kwargs": {"password": SECRET}})
    shown_arguments = json.loads(redaction.redact_arguments("shop.pay", text).text)
    assert (shown_arguments["args"], shown_arguments["kwargs"]["password"]) == (["a …"], "…")


@pytest.mark.parametrize(
    ("secret", "text", "expected"),
    [
        ("12345", "a 12345", "a 12345"),
        (123456, "a 123456", "a …"),
        (SECRET, f"{SECRET!r} {json.dumps(SECRET)} {SECRET.encode()}", "'…' \"…\" b'…'"),
        ("Bearer abcdef", "abcdef", "…"),
        ("/wABAgME", str(b"\xff\0\1\2\3\4"), "b'…'"),
        ("abcdefghijklmnopqrstuvwxyz", "'abcdefgh...tuvwxyz'", "'...'"),
    ],
)
def test_a_text_is_masked_in_each_spelling(secret, text, expected):
    assert Secrets([secret]).mask(text) == expected


def test_masked_json_is_valid():
    text = json.dumps({"n": 91234567, "m": 123456, "a": "\nabcdef", "nabcdef": 1})
    assert json.loads(Secrets([123456, "nabcdef"]).mask_json(text)) == {
        "n": 91234567,
        "m": "…",
        "a": "\nabcdef",
        "…": 1,
    }


@dataclass(frozen=True)
class Frozen(Exception):
    parts: set

    def __str__(self):
        return str(self.parts)


def invalid():
    with pytest.raises(pydantic.ValidationError) as raised:
        pydantic.TypeAdapter(int).validate_python(SECRET)
    return raised.value


def cyclic():
    first, second = ValueError("clean"), KeyError(SECRET)
    first.__cause__ = first.__context__ = second
    second.__context__ = first
    first.add_note(SECRET)
    return first


@pytest.mark.parametrize(
    "make",
    [
        lambda: FileNotFoundError(2, "No such file", SECRET),
        lambda: CalledProcessError(1, ["curl", SECRET]),
        lambda: ExceptionGroup("several", [ValueError(SECRET), TypeError()]),
        lambda: Frozen({SECRET}),
        lambda: ValueError({SECRET}),
        invalid,
        cyclic,
    ],
)
def test_a_reported_exception_is_a_masked_copy_of_the_same_class(make):
    error = make()
    copy = Secrets([SECRET]).mask_value(error)
    assert isinstance(copy, type(error))
    assert "hunter" not in "".join(format_exception(copy))
    assert "hunter" in "".join(format_exception(error))


@pytest.mark.quick
def test_every_log_event_is_masked_during_a_run(caplog):
    events = [each for each in vars(log_lines).values() if isinstance(each, log_events.Event)]
    capture.install()
    token = current_run.set(a_run(payload=json.dumps({"args": [], "kwargs": {"password": SECRET}})))
    with caplog.at_level(logging.DEBUG):
        for event in events:
            numbers = {name for name in event.fields if f"%({name})" in event.text and f"%({name})s" not in event.text}
            fields = {name: 1 if name in numbers else SECRET for name in event.fields}
            event.logger.log(logging.CRITICAL, event.text, *[fields] * bool(fields), exc_info=KeyError(SECRET))
        logging.getLogger("shop").error({"event": SECRET}, extra={"more": [SECRET]})
    current_run.reset(token)
    assert len(caplog.records) > len(events) > 100
    assert "hunter" not in caplog.text + str([vars(record) for record in caplog.records])


def test_a_timeout_is_reported_without_the_variables_of_its_function():
    run = a_run(payload=json.dumps({"args": [], "kwargs": {"password": "abc"}}))
    with pytest.raises(ConnectionError) as raised:
        fail("abc")
    error = execution.time_out(run, raised.tb)[1]
    assert (error.__traceback__, "in fail" in error.__notes__[0]) == (None, True)


@pytest.mark.parametrize("backend", ["db", "dhara_manual"])
def test_a_default_and_the_result_of_another_task_are_masked_in_errors(request, backend):
    request.getfixturevalue(backend)
    results = [connect.enqueue("a", {}), connect.enqueue("a", {}, log_in.enqueue("ann", "hunter-two").as_argument())]
    run_all(raise_errors=False)
    for result in results:
        result.refresh()
        assert result.errors[0].traceback.endswith("?key=…\n")
    with pytest.raises(TypeError, match="missing a required argument") as raised:
        connect.enqueue()
    assert "hunter" not in str(raised.value)


def test_a_command_that_rejects_its_arguments_does_not_quote_a_secret():
    with pytest.raises(TypeError, match="unrecognized arguments: --password=…"):
        rehearse.enqueue("word", "--password=hunter2")


def test_an_error_that_was_stored_unmasked_is_shown_masked(db):
    result = connect.enqueue("a", {})
    run_all(raise_errors=False)
    Attempt.objects.update(message=SECRET, traceback=SECRET)
    client, row = a_client("view_task"), Task.objects.get()
    pages = [*map(client.get, [LIST, page_of(row), group_of(row)]), Api(a_secret()).get(f"/tasks/{result.id}")]
    assert not any("hunter" in page.text for page in pages)


@pytest.mark.parametrize("backend", ["db", "dhara_manual"])
def test_code_reads_back_the_real_values(request, backend):
    request.getfixturevalue(backend)
    result = leak.enqueue("ann", SECRET, SECRET, then="call")
    run_all()
    result.refresh()
    assert (result.args[1], result.return_value) == (SECRET, {"text": f"ann {SECRET} {SECRET} None"})


@pytest.mark.parametrize("setting", [{}, {"REDACT": HIDE_ALL}])
def test_an_idempotency_conflict_quotes_no_hidden_argument(db, settings, setting):
    settings.DHARA, keyed = setting, log_in.using(idempotency_key=f"k{SECRET}")
    keyed.enqueue("ann", SECRET)
    for calls in [keyed.bind("bob", SECRET)], [keyed.bind("bobby", SECRET), keyed.bind("bob", SECRET)]:
        with pytest.raises(IdempotencyConflict) as raised:
            enqueue_many(calls)
        assert ("hunter" in str(raised.value), "bob" in str(raised.value)) == (False, not setting)


def test_a_secret_cannot_be_guessed_through_an_idempotency_key(db):
    log_in.using(idempotency_key="k").enqueue("ann", SECRET)
    api = Api(a_secret())
    for guess in [*map(str, range(MAX_CONFLICTS)), SECRET]:
        body = {"type": log_in.module_path, "idempotency_key": "k", "payload": {"args": ["ann", guess]}}
        assert "hunter" not in str(problem(api.post("/tasks", body), 409))


@pytest.mark.parametrize("action", ["correct", "edit"])
def test_a_form_keeps_secrets_and_never_stores_the_mask(db, action):
    cancel(connect.enqueue("a", {"password": SECRET}, token=SECRET))
    client, row = a_client(superuser=True), Task.objects.get()
    assert "placeholder" in shown(submit(client, action, row, token="…"))
    assert "hunter" not in submit(client, action, row, host="b").text
    assert Task.objects.get(state="PENDING").payload["args"] == ["b", {"password": SECRET}]
    assert Task.objects.get(state="PENDING").payload["kwargs"] == {"token": SECRET}


def test_the_api_keeps_secrets_that_are_sent_back_masked(db):
    call, api = connect.bind("a", config={"port": 1, "password": SECRET}, token=SECRET), Api(a_secret())
    cancel(result := enqueue_many([call])[0])
    schedules.set("s", "@daily", call)
    payload, expected = shown_call(result), {"config": {"port": 2, "password": SECRET}, "token": SECRET}
    payload["kwargs"]["config"]["port"] = 2
    assert api.post(f"/tasks/{result.id}/correct", {"arguments": payload["kwargs"]}).status_code == 200
    body = {"type": connect.module_path, "payload": payload}
    assert api("PUT", "/schedules/s", body | {"cron": "@daily"}).status_code == 200
    assert Task.objects.get().payload["kwargs"] == schedules.get("s").payload["kwargs"] == expected
    event = {"topic": "secrets.signed_up", "payload": {"customer": "ann", "card": "…", "password": "a"}}
    for refused in api.post("/tasks", body), api.post("/events", event):
        assert "placeholder of a secret" in str(problem(refused, 400))


def test_the_form_of_a_new_call_shows_no_default_and_refuses_the_mask(db):
    client, address = a_client(superuser=True), f"{LIST}run/?function={connect.module_path}"
    page = client.get(address)
    assert "Default: …" in page.text
    data = page.context["hidden"] | {"argument-host": "a", "argument-config": "1", "argument-token": "…"}
    assert "placeholder of a secret" in shown(client.post(address, data))


def test_the_history_of_corrections_shows_no_stored_secret(db):
    at = timezone.now().isoformat()
    values = {"host": ['"a"', '"b"'], "token": ['"hunter"', None], "config": ['{"password":"hunter"}', "{}"]}
    payload = {"args": ["b", {}], "kwargs": {}, "private": json.dumps({at: values})}
    options = {"corrections": [{"at": at, "by": "ann", "changed": [*values], "removed": 0}]}
    row = a_task(function=connect.module_path, payload=payload, metadata={"dhara.options": options})
    Task.objects.update(enqueued_at="2020-01-01T00:00Z")
    [correction] = Api(a_secret()).get(f"/tasks/{row.id}").json()["corrections"]
    assert correction["changes"] == {"host": values["host"], "token": None, "config": None}


@pytest.mark.parametrize(
    ("setting", "text"),
    [
        ({}, "payload.password:777123"),
        ({}, "-payload.card:777123"),
        ({"REDACT": HIDE_ALL}, 'payload.order:"a 777123" 777123 object:app.parcel:777123'),
    ],
)
def test_an_earlier_bulk_change_does_not_reveal_hidden_arguments(db, settings, setting, text):
    client = a_client(superuser=True)
    change = BulkChange.objects.create(verb="revive", search=f"state:dead {text}")
    LogEntry.objects.log_actions(client.user.pk, [change], 1)
    LogEntry.objects.update(object_repr=f"revive {change.search}")  # as table format 6 has it
    emit_post_migrate_signal(0, False, "default")
    settings.DHARA, changes = setting, "/admin/dhara/bulkchange/"
    assert f">revive {change.pk}<" in client.get("/admin/").text
    pages = [*map(client.get, [changes, f"{changes}{change.pk}/change/"])]
    for page in [*pages, Api(a_secret()).get(f"/changes/{change.pk}")]:
        assert ("state:dead" in page.text, "777123" in page.text) == (True, False), page.request["PATH_INFO"]
    assert "state:dead" not in client.get(f"{changes}?q=7771").text


def test_the_admin_log_of_a_bulk_change_has_no_arguments(db):
    weigh.enqueue(Parcel.objects.create(), 777123)
    data = {"action": "cancel", "select_across": "1", "_selected_action": Task.objects.get().pk, "confirmed": "yes"}
    a_client(superuser=True).post(f"{LIST}?q=count%3D777123", data)
    assert BulkChange.objects.get().search == "payload.count:777123"
    assert LogEntry.objects.get().object_repr == f"cancel {BulkChange.objects.get().pk}"


@pytest.mark.parametrize("is_set_before", [True, False])
def test_with_redact_a_missing_row_is_not_named(db, settings, is_set_before):
    result = weigh.enqueue(parcel := Parcel.objects.create())
    Parcel.objects.all().delete()
    settings.DHARA = {"REDACT": HIDE_ALL} if is_set_before else {}
    run_all(raise_errors=False)
    assert (str(parcel.pk) in Attempt.objects.get().traceback) is not is_set_before
    settings.DHARA, client, row = {"REDACT": HIDE_ALL}, a_client("view_task"), Task.objects.get()
    for page in [*map(client.get, [LIST, page_of(row), group_of(row)]), Api(a_secret()).get(f"/tasks/{result.id}")]:
        assert f"key {str(parcel.pk)[:8]}" not in page.text
        assert "with the primary key" in page.text


def test_with_redact_a_value_that_no_longer_fits_is_not_quoted(db, settings):
    settings.DHARA, result = {"REDACT": HIDE_ALL}, weigh.enqueue(Parcel.objects.create())
    Task.objects.update(payload={**Task.objects.get().payload, "args": ["hunter2"]})
    run_all(raise_errors=False)
    result.refresh()
    assert ("does not fit" in result.errors[0].traceback, "hunter2" in result.errors[0].traceback) == (True, False)


@pytest.mark.parametrize(
    "dsn",
    [
        "postgresql+psycopg://ann:hunter2@db/shop",
        "postgresql://ann:a@hunter2@db/shop",
        "postgresql://ann:hunter2/a@db/shop",
        "postgresql://ann:1/hunter2@db/shop",
        "postgresql://ann:hunter2%zz@db/shop",
        "password=a hunter2",
        ["password=hunter2"],
    ],
)
def test_an_invalid_connection_string_is_not_quoted(dsn):
    with pytest.raises(ImproperlyConfigured, match="LISTEN_DSN'] must be a") as raised:
        read_options("default", {"LISTEN_DSN": dsn}, {})
    assert "hunter2" not in "".join(format_exception(raised.value))


@pytest.mark.parametrize("dsn", ["postgresql://ann:hunter2%40@a:1,b:2/shop?user=a@b", "host=@socket password=hunter2"])
def test_a_valid_connection_string_is_not_in_the_repr_of_the_options(dsn):
    options = read_options("default", {"LISTEN_DSN": dsn}, {})
    assert (options.listen_dsn, "hunter2" in repr(options)) == (dsn, False)


@pytest.mark.parametrize("count", [1, 500])
def test_few_and_many_secrets_are_masked_alike(count):
    secrets = Secrets([123456, "a long secret", *(f"device-{number:04}" for number in range(count))])
    text = "1123456 123456 device-0000, a long sec...g secret!"
    assert secrets.mask(text) == "1123456 … …, ...!"
    assert secrets.mask_json('{"total": 123456, "to": "device-0000"}', numbers=False) == '{"total": 123456, "to": "…"}'


@task(takes_context=True)
def fetch_login(context):
    context.step("token", lambda: {"access_token": "hunter-step"})
    return {"user": "ann", "password": "hunter-result"}


@task(max_attempts=1)
def use_login(login):
    raise ValueError(f"refused {login.pop('password')}")


@task(max_attempts=1)
def report_failure(result):
    raise ValueError(f"failed {result.args}")


def test_secrets_that_come_from_other_tasks_are_masked(db):
    use_login.enqueue(fetched := fetch_login.enqueue())
    report_failure.using(when="dead").enqueue(connect.enqueue("db", {}, "hunter-argument"))
    run_all(raise_errors=False)
    messages = str([*Attempt.objects.values_list("message", "traceback")])
    assert ("refused …" in messages, "failed ['db', {}, '…']" in messages, "hunter" in messages) == (True, True, False)
    page = a_client("view_task").get(page_of(Task.objects.get(id=fetched.id))).content.decode()
    assert ("ann" in page, "hunter" in page) == (True, False)


def test_a_follower_masks_the_secrets_of_its_task_although_it_has_logged_before(db):
    run = a_run()
    assert not run.secrets
    run.inputs = Inputs(followed=connect.enqueue("db", {}, "hunter-argument"))
    assert run.secrets.mask("hunter-argument") == "…"


def test_the_api_hides_secret_keys_in_metadata(db):
    result = anything.using(metadata={"Authorization": "Bearer hunter2", "shop": "tea"}).enqueue()
    metadata = Api(a_secret()).get(f"/tasks/{result.id}").json()["metadata"]
    assert (metadata["Authorization"], metadata["shop"]) == ("…", "tea")
