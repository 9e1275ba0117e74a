"""Each test has an app and tasks of its own, and leaves none of them in the registry."""

import pytest

from django_dhara.contrib.celery import Celery, _state, signals
from django_dhara.signals import task_canceled, task_dead
from django_dhara.tasks import registry


@pytest.fixture(autouse=True)
def _nothing_is_declared(monkeypatch):
    monkeypatch.setattr(_state, "declared", _state.Declarations())
    for relayed in task_canceled, task_dead:
        monkeypatch.setattr(relayed, "receivers", [*relayed.receivers])
    for name in ("_tasks", "_aliases", "plain_paths", "limited", "followers"):
        monkeypatch.setattr(registry, name, getattr(registry, name).copy())
    for signal in vars(signals).values():
        if isinstance(signal, signals.Signal):
            monkeypatch.setattr(signal, "receivers", {})


@pytest.fixture
def app():
    app = Celery("shop")
    app.config_from_object("django.conf:settings", namespace="CELERY")
    return app


@pytest.fixture(params=["rows", "memory"])
def either_backend(request, settings, db):
    if request.param == "memory":
        settings.TASKS = {"default": {"BACKEND": "django_dhara.testing.ManualBackend"}}


@pytest.fixture
def add(app):
    return app.task(name="add")(lambda x, y: x + y)


@pytest.fixture
def echo(app):
    return app.task(name="echo")(lambda value=None: value)


@pytest.fixture
def fail(app):
    @app.task(name="fail")
    def fail(*args):
        raise ValueError("no stock")

    return fail
