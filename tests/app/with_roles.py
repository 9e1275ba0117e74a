"""Settings with three aliases for one database. Only "default" and "other" use the role that a test damages."""

import os

from tests.settings import *  # noqa: F403
from tests.settings import DATABASES, TASKS

DATABASES["other"] = {**DATABASES["default"]}
DATABASES["queue"] = {**DATABASES["default"], "USER": os.environ["DHARA_TEST_QUEUE_USER"]}
TASKS["default"]["OPTIONS"]["DATABASE"] = "queue"
