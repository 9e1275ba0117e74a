"""DHARA["REDACT"]: the project's hook decides how arguments are shown. If the hook fails, they are hidden."""

import json
import logging

import pytest

from django_dhara import search, task
from django_dhara.access import redaction
from django_dhara.tasks import registry

PAYLOAD = '{"args": [48213], "kwargs": {"card": "4111 1111", "n": 1.50}}'

pytestmark = pytest.mark.oldest


def without_cards(function, payload):
    payload["kwargs"]["card"] = f"hidden by {function}"
    return payload


def broken(function, payload):
    raise LookupError(payload["kwargs"]["card"])


def set_hook(settings, name):
    settings.DHARA = {"REDACT": f"tests.access.test_redaction.{name}"}


def test_without_a_hook_arguments_are_shown_as_they_are(settings):
    assert not redaction.is_redacting()
    assert redaction.redact_arguments("shop.pay", PAYLOAD) == (PAYLOAD, False, False)
    settings.DHARA = {}
    assert not redaction.is_redacting()


def test_the_hook_receives_the_function_name_and_decides_what_is_shown(settings):
    set_hook(settings, "without_cards")
    assert redaction.is_redacting()
    shown = redaction.redact_arguments("shop.pay", PAYLOAD)
    assert json.loads(shown.text)["kwargs"] == {"card": "hidden by shop.pay", "n": 1.5}
    assert (shown.is_redacted, shown.is_hidden) == (True, False)


@pytest.mark.parametrize(
    "answer", [None, [], "text", 5, {"args": [object()]}, {("a",): 1}], ids=lambda answer: type(answer).__name__
)
def test_an_invalid_hook_result_hides_the_arguments(settings, monkeypatch, answer):
    set_hook(settings, "without_cards")
    monkeypatch.setattr("tests.access.test_redaction.without_cards", lambda function, payload: answer)
    assert redaction.redact_arguments("shop.pay", PAYLOAD) == ("", True, True)


@pytest.mark.parametrize("hook", ["broken", "no_such_name", "PAYLOAD"])
def test_a_hook_that_raises_or_does_not_exist_hides_the_arguments_and_is_logged(settings, caplog, hook):
    set_hook(settings, hook)
    with caplog.at_level(logging.ERROR):
        assert redaction.redact_arguments("shop.pay", PAYLOAD) == ("", True, True)
    [record] = caplog.records
    assert record.getMessage().startswith('The arguments of shop.pay are hidden: the DHARA["REDACT"] hook failed with')
    assert (record.dhara_event, record.dhara_function) == ("arguments.hidden", "shop.pay")
    assert not record.exc_info, "the exception may quote a hidden value"


@pytest.mark.parametrize(
    "mistaken", ["shop.redact", {"REDACT": 5}, {"redact": "shop.redact"}, {"REDCAT": "shop.redact"}], ids=str
)
def test_an_invalid_redact_setting_hides_the_arguments(settings, mistaken):
    settings.DHARA = mistaken
    assert redaction.is_redacting()
    assert redaction.redact_arguments("shop.pay", PAYLOAD).is_hidden


@pytest.mark.parametrize("text", ['{"args": [', "", "[1]", "[" * 20_000])
def test_arguments_that_the_hook_cannot_read_are_hidden(settings, text):
    set_hook(settings, "without_cards")
    assert redaction.redact_arguments("shop.pay", text).is_hidden


@pytest.mark.parametrize("text", ["payload.card:4111", '-payload.0:"48213"', "state:dead payload.card:4*"])
def test_payload_search_is_refused_while_a_redact_hook_is_set(settings, text):
    assert search.parse(text)
    for hook in ("without_cards", "broken", "no_such_name"):
        set_hook(settings, hook)
        with pytest.raises(search.SearchError, match="they are redacted"):
            search.parse(text)


@task(name="shop.charge", aliases=["shop.bill", "shop.debit"])
def charge(card): ...


KNOWN = []


def only_of_one_name(function, payload):
    if function in KNOWN:
        payload["kwargs"]["card"] = "hidden"
    return payload


@pytest.mark.parametrize("known", ["shop.charge", "shop.bill"])
@pytest.mark.parametrize("stored", ["shop.charge", "shop.bill", "shop.debit"])
def test_the_hook_applies_under_every_name_of_a_function(settings, known, stored):
    KNOWN[:] = [known]
    set_hook(settings, "only_of_one_name")
    assert json.loads(redaction.redact_arguments(stored, PAYLOAD).text)["kwargs"]["card"] == "hidden"


def test_arguments_of_an_unknown_function_are_hidden_after_an_import_error(settings, monkeypatch):
    set_hook(settings, "only_of_one_name")
    monkeypatch.setattr(registry, "_import_error", "SyntaxError")
    assert redaction.redact_arguments("shop.unknown", PAYLOAD).is_hidden
    assert not redaction.redact_arguments("shop.charge", PAYLOAD).is_hidden


@task
def lost_its_card(order, carrier):
    pass


@task
def takes_names(*, order, card, carrier):
    pass


@task
def takes_any(order, card, *others):
    pass


@pytest.mark.parametrize(
    ("name", "order"), [("lost_its_card", "…"), ("takes_names", "…"), ("takes_any", 26), ("was_removed", "…")]
)
def test_a_positional_secret_stays_hidden_after_the_function_has_lost_a_positional_parameter(settings, name, order):
    set_hook(settings, "without_cards")
    shown = redaction.redact_arguments(f"{__name__}.{name}", '{"args": [26, "4111", "DHL"], "kwargs": {}}').text
    assert ("4111" in shown, json.loads(shown)["args"][0]) == (False, order)
