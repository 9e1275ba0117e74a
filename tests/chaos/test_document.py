"""README.md has the figures of the recorded runs."""

import os
import subprocess
import sys

from tests.chaos import document
from tests.chaos.profiles import PROFILES


def test_the_page_has_the_figures_of_the_records():
    text = document.PAGE.read_text(encoding="utf-8")
    assert document.page(text) == text


def test_the_command_for_long_runs_starts_without_settings():
    environ = {name: value for name, value in os.environ.items() if name != "DJANGO_SETTINGS_MODULE"}
    assert "--profile" in subprocess.check_output([sys.executable, "-m", "tests.chaos", "-h"], env=environ, text=True)


def test_no_recorded_run_has_a_planted_bug():
    assert {run["plant"] for run in document.load()} <= {""}


def test_a_failed_run_is_named_even_if_a_later_one_passes():
    run = document.load()[0]
    text = document.figures([{**run, "seed": 7, "verdict": "FAIL", "violations": ["a task was lost"]}, run])
    assert "**1 violations**" in text
    assert f"- Profile {run['profile']}, seed 7: FAIL" in text


def test_every_profile_and_drill_is_recorded():
    recorded = {run["profile"] for run in document.load()}
    assert set(PROFILES) - recorded == {"PS"}  # the short drill of `.ci/run --all`


def test_only_the_targets_that_were_missed_are_listed():
    text = document.figures([{**document.load()[0], "hits": {"F4": 199, "F6": 50}}])
    assert "- crashes of the server: 199 of 200" in text
    assert "- failovers:" not in text


def test_the_row_of_a_profile_adds_up_its_runs():
    run = {**document.load()[0], "profile": "A", "minutes": 2.0, "tasks": 600, "hits": {"F1": 0, "F4": 3}}
    assert f"| A | {PROFILES['A'].title} | 4 | 1,200 |  | 6 |" in document.figures([run, run])
