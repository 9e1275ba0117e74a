"""Only the liveness probe is public, a read-only token changes nothing, and no secret leaks.

The tests visit every URL, and check the API's against its OpenAPI document. They search for leaks in log records and
their JSON form, in the emails that Django sends to admins, and in the events of the Sentry SDK.
"""

import logging
from uuid import uuid4

import pytest
from django.test import Client
from django.urls import URLPattern, get_resolver, include, path
from django.utils.log import AdminEmailHandler

from django_dhara.access import tokens
from django_dhara.api import access
from django_dhara.api.openapi import document
from django_dhara.formatters import JSONFormatter, LineFormatter
from tests.support.api import BASE, Api, a_secret, problem, rows
from tests.support.api_calls import CALLS, WRITES, call, scene  # noqa: F401
from tests.support.effort import some

pytestmark = [pytest.mark.thorough, pytest.mark.oldest]

urlpatterns = [
    path("dhara/", include("django_dhara.api.urls")),
    path("dhara/", include("django_dhara.metrics.urls")),
    path("dhara/", include("django_dhara.probes")),
]
#: The value of DHARA["OBSERVE_TOKEN"].
OBSERVE = "dho_" + "q" * 43


@pytest.fixture(autouse=True)
def _all_addresses(settings):
    settings.ROOT_URLCONF = __name__
    settings.DHARA = {"OBSERVE_TOKEN": OBSERVE, "API_FAILURES_PER_MINUTE": 0}


def addresses(patterns=None, prefix="/"):
    """Yields every URL and its name, with a sample value for each parameter."""
    for pattern in get_resolver().url_patterns if patterns is None else patterns:
        text = prefix + str(pattern.pattern)
        if isinstance(pattern, URLPattern):
            for name, converter in pattern.pattern.converters.items():
                value = str(uuid4()) if type(converter).__name__ == "UUIDConverter" else "mail"
                text = text.replace(f"<{converter_of(text, name)}:{name}>", value)
            yield text, pattern.name
        else:
            yield from addresses(pattern.url_patterns, text)


def converter_of(text, name):
    return text.partition(f":{name}>")[0].rpartition("<")[2]


def test_without_credentials_only_the_liveness_probe_and_the_files_of_the_apis_page_answer(db):
    found = list(addresses())
    assert {"livez", "readyz", "metrics", "docs", "openapi", "list_tasks"} <= {name for _, name in found}
    assert all("<" not in where for where, _ in found)
    before = rows()
    for where, name in found:
        for method in ("GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS"):
            response = Client(raise_request_exception=False).generic(method, where)
            if name in ("livez", "docs_file"):
                assert response.status_code == (200 if method in ("GET", "HEAD") else 405)
            else:  # `/readyz` and `/metrics` answer 405 to other methods, even without credentials
                assert response.status_code in ((401,) if where.startswith(BASE) else (401, 405)), (method, where)
            assert b"tests.app" not in response.content
    assert rows() == before


def test_the_tested_calls_match_the_openapi_document():
    """`CALLS` covers every operation in the OpenAPI document, with the scope that the document states."""
    paths = document(f"{BASE}/")["paths"]
    described = {each["operationId"]: method for methods in paths.values() for method, each in methods.items()}
    security = {each["operationId"]: each["security"] for methods in paths.values() for each in methods.values()}
    assert set(CALLS) - {"openapi", "docs"} == set(described)
    for name, described_method in described.items():
        method, _, _, scope, permissions = CALLS[name]
        assert described_method.upper() == method
        assert security[name][0] == {"token": scope.split()}
        assert {f"dhara.{each}" for each in permissions} >= set(security[name][1]["session"]), name
        assert (method == "GET") == (scope in ("read", "logs")), (
            "what only reads changes nothing, and the other way round"
        )


@pytest.mark.parametrize("name", WRITES)
def test_a_token_that_may_read_changes_nothing(scene, name):
    caller = Api(a_secret("read"))
    before = rows()
    problem(call(caller, name, scene), 403)
    assert rows() == before


# ------------------------------------------------------------------------------------------------------- what gets out


class Mails(AdminEmailHandler):
    """Collects the email that Django would send to the admins for each log record."""

    def __init__(self):
        super().__init__(include_html=True)
        self.setLevel(logging.WARNING)
        self.sent = []

    def send_mail(self, subject, message, *args, html_message=None, **kwargs):
        self.sent.append((subject, message, html_message))


class Records(logging.Handler):
    def __init__(self):
        super().__init__(logging.DEBUG)
        self.kept = []

    def emit(self, record):
        self.kept.append(record)


class Leaks:
    """Collects log records, emails and Sentry events. Call it with a secret to list those that contain it."""

    def __init__(self):
        self.records, self.mails, self.events = Records(), Mails(), []

    def __call__(self, secret):
        told = {f"{record.name}: {record.msg}": as_text(record) for record in self.records.kept}
        told |= {f"mail {number}": "".join(map(str, each)) for number, each in enumerate(self.mails.sent)}
        told |= {f"event {number}": str(event) for number, event in enumerate(self.events)}
        return [where for where, text in told.items() if secret[4:30] in text]


@pytest.fixture
def leaks():
    """Returns a `Leaks` collector, with a Sentry client that is set to capture as much as it can."""
    sentry_sdk = pytest.importorskip("sentry_sdk")
    from tests.support.observers import EVERYTHING, report_to

    leaks, root, level = Leaks(), logging.root, logging.root.level
    report_to(tell=leaks.events.append, **EVERYTHING)
    root.setLevel(logging.DEBUG)
    for handler in (leaks.records, leaks.mails):
        root.addHandler(handler)
    yield leaks
    for handler in (leaks.records, leaks.mails):
        root.removeHandler(handler)
    root.setLevel(level)
    sentry_sdk.get_client().close()
    sentry_sdk.get_global_scope().set_client(None)


def as_text(record):
    """Returns a log record in every form in which a handler might print it."""
    return f"{JSONFormatter().format(record)}{LineFormatter().format(record)}{record.args!r}{vars(record)!r}"


def everywhere(secret, scene):
    """Calls URLs of every kind and returns the responses.

    One guard protects the whole API, and emails are slow to render, so each run calls only a random sample of the other
    operations.
    """
    names = ["enqueue_task", "get_stats", "cancel_task", "docs"]
    answers = [call(Api(secret), name, scene) for name in names + some([*CALLS][1:], 4)]
    client = Client(raise_request_exception=False, headers={"Authorization": f"Bearer {secret}"})
    return answers + [client.get(f"/dhara/{where}") for where in ("readyz", "metrics", "livez")]


def raising(*args, **kwargs):
    raise RuntimeError("nobody foresaw this")


def test_a_token_never_appears_in_logs_mails_or_sentry_events(scene, leaks, settings):
    settings.DHARA = {**settings.DHARA, "API_FAILURES_PER_MINUTE": 3}
    revoked = tokens.create("revoked", ["read"])
    tokens.revoke(revoked[0].pk)
    statuses = set()
    for secret in (
        a_secret(),
        a_secret("read"),
        "dht_" + "x" * 43,
        "dht_" + "\u00e9" * 43,
        revoked[1],
        a_secret(),
        OBSERVE,
    ):
        found = everywhere(secret, scene)
        statuses |= {response.status_code for response in found}
        assert leaks(secret) == []
        assert all(secret[4:30].encode() not in response.content for response in found)
    assert {200, 201, 401, 403, 429} <= statuses
    assert leaks.records.kept
    assert leaks.mails.sent


@pytest.mark.parametrize("where", ["token", "digest", "view"])
@pytest.mark.parametrize("kind", ["api", "settings"])
def test_a_token_never_appears_in_error_reports(scene, leaks, monkeypatch, where, kind):
    secret = a_secret() if kind == "api" else OBSERVE
    targets = {
        "token": (tokens, "alias"),
        "digest": (tokens.Secret, "digest"),
        "view": (access.Requirement, "__call__"),
    }
    monkeypatch.setattr(*targets[where], raising)
    if where == "view":
        monkeypatch.setattr("django_dhara.stats.current.count_by_status", raising)
    found = everywhere(secret, scene)
    if kind == "api":
        assert 500 in {response.status_code for response in found}
        assert any(record.exc_info for record in leaks.records.kept)
        assert leaks.mails.sent
        assert leaks.events
    assert leaks(secret) == leaks(OBSERVE) == []


def test_the_leak_detector_finds_a_planted_leak(leaks):
    secret = "dht_" + "w" * 43
    logging.getLogger("django.request").error("Bad: %s", secret)
    logging.getLogger("shop").error("Bad", extra={"header": f"Bearer {secret}"})
    places = leaks(secret)
    assert {"django.request: Bad: %s", "shop: Bad"} <= set(places)
    assert any(place.startswith("mail") for place in places)
    assert any(place.startswith("event") for place in places)
