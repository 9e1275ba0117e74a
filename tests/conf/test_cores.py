"""`PROCESSES = "auto"` follows the cores that the worker may use."""

import os

import pytest
from django.core.management import CommandError, load_command_class

from django_dhara import conf
from django_dhara.conf import cores


@pytest.fixture
def machine(tmp_path, monkeypatch):
    """Simulates a machine with this many cores and these cgroup files."""

    def make(count, files=None):
        monkeypatch.setattr(os, "sched_getaffinity", lambda pid: set(range(count)), raising=False)
        monkeypatch.setattr(cores, "_CGROUP", tmp_path)
        monkeypatch.setattr(cores, "_OWN_CGROUPS", tmp_path / "own")
        for name, text in (files or {}).items():
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_text(f"{text}\n")

    return make


def version_1(quota, folder="cpu"):
    return {f"{folder}/cpu.cfs_quota_us": quota, f"{folder}/cpu.cfs_period_us": 100000}


@pytest.mark.parametrize(
    ("count", "files", "expected"),
    [
        (4, {}, 8),
        (64, {}, 32),
        (4, {"own": "0::/", "cpu.max": "max 100000"}, 8),
        (4, {"own": "0::/", "cpu.max": "150000 100000"}, 3),
        (4, {"cpu.max": "1000 100000"}, 1),
        (4, {"cpu.max": "800000 100000"}, 8),
        (4, {"own": "0::/a/b", "a/b/cpu.max": "200000 100000"}, 4),
        (4, {"own": "0::/a/b", "a/b/cpu.max": "200000 100000", "a/cpu.max": "100000 100000"}, 2),
        (4, version_1(-1), 8),
        (4, {"own": "3:cpu,cpuacct:/docker/7", **version_1(50000)}, 1),
        (4, {"own": "4:cpuset:/\n3:cpu,cpuacct:/a/b", **version_1(-1), **version_1(100000, "cpu/a/b")}, 2),
    ],
)
def test_auto_means_two_processes_for_each_available_core(machine, count, files, expected):
    machine(count, files)
    assert cores.choose_processes() == expected


def test_all_cores_count_on_a_platform_without_affinity(machine, monkeypatch):
    machine(1)
    monkeypatch.delattr(os, "sched_getaffinity")
    monkeypatch.setattr(os, "cpu_count", lambda: 3)
    assert cores.choose_processes() == 6


def parse_flags(*words):
    return load_command_class("django_dhara", "dhara_worker").create_parser("manage.py", "worker").parse_args(words)


@pytest.mark.parametrize("word", ["auto", " AUTO "])
def test_auto_works_as_a_flag_a_setting_and_a_variable(machine, word):
    machine(3)
    assert parse_flags("--processes", word).processes == 6
    assert conf.read_options("default", {"PROCESSES": word}, {}).processes == 6
    assert conf.read_options("default", {}, {"DHARA_PROCESSES": word}).processes == 6


def test_the_error_for_another_word_mentions_auto():
    [problem] = conf.find_problems("default", {"PROCESSES": "all"}, {})
    assert problem.message == "must be a whole number or \"auto\", not 'all'."
    with pytest.raises(CommandError, match='or "auto"'):
        parse_flags("--processes", "all")
