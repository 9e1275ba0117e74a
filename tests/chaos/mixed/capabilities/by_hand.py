"""Tasks that an operator runs by hand, through the HTTP API. The arguments are text, and each request is sent twice."""

import os
from datetime import date
from decimal import Decimal
from functools import cache
from itertools import pairwise
from math import inf
from time import time

from django.apps import apps
from django.db import connection

from tests.chaos.mixed.catalog import action, function, hook, occurrence, path_of, rule
from tests.chaos.mixed.evidence import grouped
from tests.chaos.mixed.records import event, run_of

#: Only this process loads the API, which takes a second.
OPERATOR = "operator 0"
RECEIVED = repr((Decimal("9.90"), date(2030, 1, 31)))


@function()
def refund(context, uid: str, amount: Decimal, day: date):
    event("refund", received=repr((amount, day)), **run_of(context))


@cache
def _client():
    from django.test import Client

    from django_dhara.access import tokens

    _, secret = tokens.create(OPERATOR, ["enqueue"])
    return Client(headers={"Authorization": f"Bearer {secret}", "Host": "localhost"})


def run_by_hand(operator):
    """The operator mistypes the day, corrects it, and repeats the request."""
    uid = operator.name()
    for day in ("2030-01-32", "2030-01-31", "2030-01-31"):
        arguments = {"uid": uid, "amount": "9.90", "day": day}
        body = {"type": path_of(refund), "payload": arguments, "typed": True, "idempotency_key": uid}
        response = _client().post("/api/v1/tasks", body, content_type="application/json")
        if response.status_code == 503:
            connection.close()  # as Django does after a real request
        else:
            answer = {"status": response.status_code, "task": response.json().get("id"), "at": time()}
            event("by hand", uid=uid, is_valid=day.endswith("31"), **answer)


if os.environ.get("CHAOS_ROLE") == OPERATOR:
    action("operator", 2)(run_by_hand)


@hook("close")
def delete_tokens(operator):
    apps.get_model("dhara", "Token").objects.all().delete()


@rule("by hand")
def the_response_names_the_task(e):
    """A repeated request gets a 409 if its task is deleted before the response is built."""
    deleted = {life.kwargs["uid"]: life[-1].at for life in reversed(e.lives_of(refund)) if life[-1].is_deleted}
    for each in e.of("by hand"):
        if each["is_valid"] and each["status"] == 409 and deleted.get(each["uid"], inf) < each["at"]:
            continue
        life = e.lives.get(each["task"])
        is_enqueued = each["status"] in (200, 201) and life is not None and life.kwargs["uid"] == each["uid"]
        if not (is_enqueued if each["is_valid"] else each["status"] == 400):
            yield f"the request {each['uid']} got a wrong response", each, life


@rule("by hand")
def a_repeated_request_adds_no_task(e):
    """The key is free again once its task has been deleted."""
    for uid, lives in grouped(e.lives_of(refund), lambda life: life.kwargs["uid"]).items():
        if any(not first[-1].is_deleted or first[-1].n > second[0].n for first, second in pairwise(lives)):
            yield f"the request {uid} has two tasks at once", *lives


@rule("by hand")
def text_arrives_as_the_annotated_types(e):
    for each in e.of("refund"):
        if each["received"] != RECEIVED:
            yield f"task {each['id']} received {each['received']}", each


@occurrence("tasks run by hand", 1)
def runs(e):
    return len(e.of("refund"))
