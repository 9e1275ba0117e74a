"""The API enqueues only declared commands, and only with valid arguments."""

from django_dhara.models import Task as Row
from tests.app.listed_commands import rehearse


def test_a_command_must_be_declared_and_its_arguments_valid(api):
    name = rehearse.module_path
    undeclared = api.post("/tasks", {"type": name.replace("rehearse", "flush")})
    reserved = api.post("/tasks", {"type": name, "payload": {"args": ["a", "--settings=other"]}})
    assert (undeclared.status_code, reserved.status_code, Row.objects.count()) == (400, 400, 0)
    assert "'--settings' cannot be used" in reserved.json()["detail"]
    api.post("/tasks", {"type": name, "payload": {"args": ["a"]}})
    assert Row.objects.get().function == "django_dhara.commands.rehearse"
