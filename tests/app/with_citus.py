"""Settings for processes that run the tasks of `distributed.py`."""

from tests.settings import *  # noqa: F403

DHARA = {"TASK_MODULES": ["tests.app.distributed"]}
