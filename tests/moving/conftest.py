import pytest

from django_dhara.tasks import registry
from tests.support.moving import (
    redis_url,  # noqa: F401
    shop,  # noqa: F401
)


@pytest.fixture
def own_registry(monkeypatch):
    """Other tests do not see the tasks that this one makes."""
    for name in ("_tasks", "limited", "plain_paths"):
        monkeypatch.setattr(registry, name, getattr(registry, name).copy())
