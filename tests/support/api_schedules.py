"""Schedules that are set through the HTTP API."""

ADD = "tests.app.tasks.add"
NEW = {"type": ADD, "payload": {"a": 1}}


def put(api, name="report", **fields):
    return api("PUT", f"/schedules/{name}", {**NEW, **fields})
