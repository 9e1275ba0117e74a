"""Settings that name a further module with tasks."""

from tests.settings import *  # noqa: F403

DHARA = {"TASK_MODULES": ["tests.app.listed_commands"]}
