"""Eager tasks behave as Celery's do. `python eager.py > eager.json` records that, with Celery installed."""

import json
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.contrib.celery import eager

RECORDED = json.loads(Path(eager.__file__).with_suffix(".json").read_text())


def test_eager_calls_do_what_was_recorded_without_a_database():
    assert eager.report("django_dhara.contrib.celery") == RECORDED


@pytest.mark.slow
@pytest.mark.peers
@pytest.mark.skipif(not find_spec("celery"), reason="Celery is not installed")
def test_celery_does_what_was_recorded():
    assert json.loads(subprocess.check_output([sys.executable, eager.__file__])) == RECORDED


def test_eager_arguments_must_be_json_unless_the_project_pickles(app, echo):
    app.conf.task_always_eager = True
    with pytest.raises(TypeError, match="is a complex"):
        echo.delay(1j)
    app.conf.task_serializer = "pickle"
    assert echo.delay(1j).get() == 1j
