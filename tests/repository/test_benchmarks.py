"""The benchmark suite: its arguments, calculations and output, and one quick real run."""

import io
import json
import math
import os
import re
import subprocess
import sys
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from benchmarks import arguments, environments, estimate, manual, pairs, plots, results, table, usage
from benchmarks.measure import medians, percentile, rare_pause, rate
from benchmarks.ours.done import exact_rate
from benchmarks.peers.shared.service import call
from benchmarks.process import DriverFailed, Process, family, family_cpu_seconds, family_megabytes
from benchmarks.progress import Progress
from benchmarks.run import count_steps, steps
from benchmarks.targets import Target, judge
from benchmarks.workloads import WORKLOADS, soak
from benchmarks.workloads.growth import statements
from benchmarks.workloads.outage import serving
from benchmarks.workloads.real import check_changes
from benchmarks.workloads.workload import Scale
from django_dhara.database import sql
from tests.support.polling import TIMEOUT, until
from tests.support.rows import a_task

pytestmark = pytest.mark.thorough

ROOT = Path(__file__).resolve().parents[2]


# ------------------------------------------------------------------------------------------------------- arguments


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (["W99"], "unknown workload 'W99'; there are: W1, W2, W3, W4, W5, W6, W7, W8, W9, W10, W11, W13, W17, "),
        (["W1", "--against", "no-such-commit"], "git knows no commit 'no-such-commit'"),
        (["W1", "--against", "HEAD", "--peers", "none"], "not allowed with argument --against"),
        (["W1", "--only", "3"], "no part has '3' in its name; there are: 1 process; 2 processes"),
        (["W1", "--peers", "nobody"], "unknown peer 'nobody'; there are: "),
        (["W1", "--peers", ""], "unknown peer ''"),
        (["W1", "--rounds", "0"], "--rounds must be at least 1, not 0"),
        (["W1", "--rounds", "many"], "invalid int value: 'many'"),
        (["W25", "--minutes", "0"], "--minutes must be a positive number, not 0"),
        (["W25", "--minutes", "nan"], "--minutes must be a positive number, not nan"),
        (["W1", "--fast"], "--fast"),
        ([], "WORKLOAD"),
    ],
    ids=str,
)
def test_a_wrong_argument_is_one_line_and_exit_code_2(words, said, capsys):
    with pytest.raises(SystemExit) as ended:
        arguments.parse(words)
    assert ended.value.code == 2
    [line] = capsys.readouterr().err.splitlines()
    assert line.startswith("benchmarks: ")
    assert said in line


def test_all_is_every_workload_in_its_order_except_the_soak_test():
    assert [each.name for each in arguments.parse(["all"]).workloads] == [name for name in WORKLOADS if name != "W25"]
    assert [each.name for each in arguments.parse(["W25", "all"]).workloads] == list(WORKLOADS)


def test_a_workload_named_twice_is_run_once():
    assert [each.name for each in arguments.parse(["W3", "W1", "W3"]).workloads] == ["W1", "W3"]


def test_without_peers_only_dhara_and_the_bare_driver_run():
    assert [each.name for each in arguments.parse(["W1", "--peers", "none"]).contenders] == ["django-dhara", "bare"]


@pytest.mark.parametrize(
    ("words", "is_kept"),
    [
        ("", True), ("--no-keep", False), ("--only 1", False), ("--only 1 --keep", True), ("--quick --keep", False),
        ("--minutes 20", False), ("--minutes 120", True),
    ],
)  # fmt: skip
def test_a_partial_run_is_kept_only_on_request(words, is_kept):
    assert arguments.parse(["W1", *words.split()]).keep is is_kept


def test_quick_is_one_round():
    assert arguments.parse(["W1", "--quick", "--rounds", "5"]).rounds == 1


# --------------------------------------------------------------------------------------------------------- figures


def test_a_percentile_is_one_of_the_values():
    values = range(1, 301)
    assert [percentile(values, percent) for percent in (50, 95, 99, 100)] == [150, 285, 297, 300]
    assert percentile([7.0], 1) == 7.0
    with pytest.raises(ValueError, match="no values"):
        percentile([], 50)


def test_a_rate_leaves_out_the_start():
    # Nothing happens for a second; then 100 tasks end evenly within one.
    samples = [(0.0, 100.0), (1.0, 100.0), (2.0, 0.0)]
    assert rate(samples, 0.05, 1.0) == pytest.approx(100)


def test_a_rate_is_taken_between_two_samples():
    samples = [(0.0, 100.0), (10.0, 50.0), (11.0, 0.0)]
    assert rate(samples, 0.5, 1.0) == pytest.approx(50)
    assert rate(samples, 0.25, 0.75) == pytest.approx(50 / 5.5)


@pytest.mark.parametrize("usual", [0.03, 0.11, 0.2])
def test_a_rate_does_not_depend_on_how_long_counting_takes(usual):
    samples = [(0.0, 60_000.0)]
    while samples[-1][1]:
        at = samples[-1][0] + max(rare_pause(samples, usual), 0.005)
        samples.append((at, max(60_000 - 29_000 * at, 0.0)))
    assert rate(samples, 0.05, 1.0) == pytest.approx(29_000, rel=0.005)
    assert len(samples) < 30


def test_a_rate_needs_the_end():
    with pytest.raises(ValueError, match="as few as 0"):
        rate([(0.0, 10.0), (1.0, 1.0)], 0.05, 1.0)


def test_an_exact_rate_leaves_out_the_start_and_what_came_later(db):
    for seconds in (0, *range(100, 138, 2), 500):
        a_task("COMPLETED", finished_at=datetime(2026, 1, 1, tzinfo=UTC) + timedelta(seconds=seconds))
    assert exact_rate(lambda statement: sql.on("default")(statement, {}), 20) == 0.5


@pytest.mark.parametrize(
    ("name", "figures", "held"),
    [
        ("rate", [99, 99.2, 99.1], True),
        ("rate", [97, 97.2, 97.1], False),
        ("p50", [97, 97.2, 97.1], True),
        ("p50", [103, 103.2, 103.1], False),
        ("rate", [95, 100, 105], None),
        ("rate", [100], None),
    ],
)
def test_a_pair_has_a_verdict_only_if_its_rounds_agree(name, figures, held):
    # The machine's speed changes between rounds, equally for both contenders.
    rounds = {
        "ours": [{name: figure * speed} for speed, figure in enumerate(figures, 1)],
        "ours at abc": [{name: 100 * speed} for speed in (1, 2, 3)],
    }
    [pair] = pairs.compare(rounds, "abc", [name])
    assert pair["must_held"] is held


@pytest.mark.parametrize(
    ("changes", "is_exact", "said"),
    [
        ({1: 5, 2: 3}, False, "3 rows were changed more than once"),
        ({0: 9, 1: 4}, False, "5 tasks have finished, but 4 rows were changed"),
        ({1: 6}, True, "5 tasks have finished, but 6 rows were changed"),
    ],
)
def test_real_tasks_must_change_each_row_once(changes, is_exact, said):
    check_changes({0: 9, 1: 5 if is_exact else 6}, 5, is_exact=is_exact)
    with pytest.raises(DriverFailed, match=said):
        check_changes(changes, 5, is_exact=is_exact)


def test_the_service_counts_the_calls_that_hang_and_remembers_those_that_it_answers(monkeypatch):
    with serving(outage_seconds=3600) as service:
        monkeypatch.setenv("BENCH_SERVICE_PORT", str(service.server_port))
        with pytest.raises(TimeoutError):
            call(1)
        until(lambda: service.calls_during_outage)
        service.recovers_at -= 3600
        monkeypatch.setattr("benchmarks.peers.shared.service._TIMEOUT_SECONDS", TIMEOUT)
        call(2)
    assert (service.calls_during_outage, service.answered) == (1, {"/2"})


def test_cpu_time_includes_children_that_have_ended():
    spin = "import time\nwhile time.process_time() < 0.1: pass"
    command = ["sh", "-c", '"$0" -c "$1"; echo ended; read line', sys.executable, spin]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as shell:
        shell.stdout.readline()
        assert family_cpu_seconds([shell.pid]) >= 0.08


def test_memory_and_cpu_time_include_grandchildren_with_their_own_sessions():
    code = """
import os, time
if os.fork() == 0:
    if os.fork() == 0:
        os.setsid()
        while time.process_time() < 0.2: pass
        os._exit(0)
    os.wait()
    shared = b"x" * 100 * 2**20
    if os.fork() == 0:
        os.setsid()
        print(flush=True)
os.read(0, 1)
"""
    with subprocess.Popen([sys.executable, "-c", code], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as worker:
        worker.stdout.readline()
        assert len(family([worker.pid])) == 3
        assert family_cpu_seconds([worker.pid]) >= 0.18
        assert 100 < family_megabytes([worker.pid]) < 190  # the shared pages count once


def test_medians_are_of_the_rounds_that_have_the_figure():
    assert medians([{"a": 1.0, "b": 5.0}, {"a": 9.0}, {"a": 2.0}]) == {"a": 2.0, "b": 5.0}


def an_hour(level):
    """Samples of the soak test, from a function of the minute."""
    return [level(number / 6) for number in range(360)]


@pytest.mark.parametrize(
    ("name", "level", "is_flat"),
    [
        pytest.param("memory of worker", lambda minute: 60 + min(minute, 14) * 2, True, id="warm-up"),
        pytest.param("memory of worker", lambda minute: 90 - 2 ** (-minute / 10), True, id="leveling off"),
        pytest.param("memory of worker", lambda minute: 90 + minute / 20 + minute * 6 % 3, False, id="3 MB an hour"),
        pytest.param("memory of worker", lambda minute: 90 if minute < 40 else 97, False, id="one jump"),
        pytest.param("memory of worker", lambda minute: 300 if minute > 59 else 90, True, id="a peak at the end"),
        pytest.param("memory of worker, lease backup", lambda minute: 12 if minute < 50 else 35, True, id="an import"),
        pytest.param("memory of worker, lease backup", lambda minute: 12 + minute / 3, False, id="a leaking backup"),
        pytest.param("files of worker", lambda minute: 14 + minute // 7, False, id="a file every 7 minutes"),
        pytest.param("connections", lambda minute: 9 if minute < 30 else 10, True, id="one more connection"),
        pytest.param("table dhara_task", lambda minute: 5000 + minute % 2 * 1000, True, id="sawtooth"),
        pytest.param("index dhara_task_pkey", lambda minute: 1000 + minute * 2, False, id="slow bloat"),
        pytest.param("index dhara_task_dead", lambda minute: 16 if minute < 30 else 40, True, id="a few pages"),
    ],
)
def test_the_soak_test_tells_leaks_from_noise(name, level, is_flat):
    assert soak.judge(name, an_hour(level)).is_flat is is_flat


@pytest.mark.parametrize(("microseconds", "shards"), [(100, 4), (1000, 4), (2000, 6)])
def test_the_estimate_has_enough_shards_for_the_rows_and_for_the_cores(microseconds, shards):
    found = estimate.estimate({"cpu": microseconds, "wal": 2000, "table": 700, "indexes": 100, "transaction_ids": 2})
    assert found["**shards**"] == shards
    assert found["WAL at the peak, MB per second"] == pytest.approx(46.3, abs=0.1)
    assert found["disk for each day of retention, GB"] == 800
    assert found["for each shard: days between forced vacuums"] == pytest.approx(shards / 10)


# --------------------------------------------------------------------------------------------------------- targets

FIGURES = {
    "ours": {"rate": 90.0, "p99": 12.0},
    "slow": {"rate": 10.0, "p99": 20.0},
    "fast": {"rate": 100.0, "p99": 9.0},
}


def test_a_ratio_is_to_the_best_of_the_others():
    verdict = judge(Target("ours", "rate", 0.9, 1.2, of=("slow", "fast", "absent")), FIGURES)
    assert (verdict.beside, verdict.ratio) == ("fast", 0.9)
    assert (verdict.must_held, verdict.aim_held) == (True, False)


def test_the_best_latency_is_the_smallest():
    verdict = judge(Target("ours", "p99", 1.2, at_most=True, of=("slow", "fast")), FIGURES)
    assert verdict.beside == "fast"
    assert verdict.ratio == pytest.approx(12 / 9)
    assert verdict.must_held is False


def test_a_target_without_peers_bounds_the_figure_itself():
    assert judge(Target("ours", "p99", 12.0, 10.0, at_most=True), FIGURES).must_held is True
    assert judge(Target("ours", "p99", 12.0, 10.0, at_most=True), FIGURES).aim_held is False
    assert judge(Target("ours", "lost", 0, at_most=True), {"ours": {"lost": 0.0}}).must_held is True


def test_a_target_can_be_beside_another_figure_of_ours():
    figures = {"ours": {"rate": 100.0, "rate_2": 170.0}}
    verdict = judge(Target("ours", "rate_2", 1.3, 1.7, of=("ours",), of_metric="rate"), figures)
    assert (verdict.must_held, verdict.aim_held) == (True, True)


@pytest.mark.parametrize("row", ["ours", "absent"])
def test_what_was_not_measured_is_neither_held_nor_missed(row):
    verdict = judge(Target(row, "rate", 1.0, 1.0, of=("absent",)), FIGURES)
    assert (verdict.must_held, verdict.aim_held, verdict.ratio) == (None, None, None)


@pytest.mark.parametrize("workload", WORKLOADS.values(), ids=lambda each: each.name)
def test_every_target_refers_to_a_measured_figure(workload):
    parts = workload.parts(Scale())
    names = {each.name for each in arguments.parse(["all"]).contenders}
    rows = {
        workload.row(each, part)
        for each in arguments.parse(["all"]).contenders
        for part in parts
        if workload.takes(each, part)
    }
    metrics = {metric.name for metric in workload.metrics}
    for target in workload.targets:
        assert target.row in rows
        assert {target.metric, target.of_metric or target.metric} <= metrics
        assert not target.of or set(target.of) & (rows | names)
    assert workload.primary in metrics
    assert set(workload.predicted) <= metrics


# ----------------------------------------------------------------------------------------------------------- order


def test_contenders_take_turns():
    given = arguments.parse(["W1", "--peers", "none"])
    order = [(part, each.name) for part, each in steps(WORKLOADS["W1"], given.contenders, Scale(), 0)]
    assert order == [
        ("1 process", "django-dhara"), ("1 process", "bare"), ("2 processes", "django-dhara"), ("2 processes", "bare")
    ]  # fmt: skip
    assert count_steps([WORKLOADS["W1"]], given.contenders, 3, Scale()) == 12


def test_a_pair_changes_places_each_round(monkeypatch):
    monkeypatch.setattr(arguments, "commit_of", str)
    given = arguments.parse(["all", "--against", "abc", "--only", "empty, fresh"])
    [workload] = given.workloads
    order = [each.commit for n in range(2) for _, each in steps(workload, given.contenders, given.scale, n)]
    assert order == ["", "abc", "abc", ""]


def test_the_site_with_large_imports_runs_on_dhara_and_celery_and_only_dhara_is_killed():
    given = arguments.parse(["W28"])
    assert [(part, each.name) for part, each in steps(WORKLOADS["W28"], given.contenders, Scale(), 0)] == [
        ("a child for each task", "django-dhara"), ("a child for each task", "celery"),
        ("8 children", "django-dhara"), ("8 children", "celery"), ("a killed worker", "django-dhara"),
    ]  # fmt: skip


def test_long_parts_are_measured_only_once():
    given = arguments.parse(["W8", "--peers", "none"])
    assert [len(list(steps(WORKLOADS["W8"], given.contenders, Scale(), n))) for n in range(2)] == [8, 2]


# ---------------------------------------------------------------------------------------------------------- output


@pytest.fixture
def section():
    target = Target("django-dhara", "rate", 0.9, 1.2, of=("peer",), says="beside the peer")
    figures = {"django-dhara": {"rate": 12_345.6}, "peer": {"rate": 10_000.0}}
    return {
        "workload": "W2", "title": "A title", "measures": "What it measures.", "prediction": "What is expected.",
        "predicted": {"rate": 12_000}, "primary": "rate",
        "metrics": [{"name": "rate", "title": "tasks/s", "digits": 0}],
        "date": "2026-11-30T00:00:00+00:00", "rounds": 2, "quick": False, "machine": {"cpu": "a processor"},
        "versions": {"PostgreSQL": "18.6"}, "server": {"fsync": "on"}, "contenders": {"peer": "its | settings"},
        "rows": {
            name: {"medians": each, "rounds": [each, each], "ratios": {"rate": 12_345.6 / each["rate"]}}
            for name, each in figures.items()
        },
        "failed": {"broken": "it does not start"}, "targets": [judge(target, figures).as_dict()], "series": {},
    }  # fmt: skip


def test_the_page_has_figures_failures_and_circumstances(section):
    page = results.render({"W2": section})
    for text in (
        "## W2: A title", "What it measures.", "| django-dhara | 12,346 |", "| peer | 10,000 |", "| broken | failed |",
        "broken failed: it does not start", "| predicted | 12,000 |", "a processor", "fsync on", "its | settings",
    ):  # fmt: skip
        assert text in page


def test_the_page_counts_all_targets_and_lists_those_that_were_not_met(section):
    figures = {"ours": {"rate": 79.6}, "peer": {"rate": 100.0}}
    targets = [
        Target("ours", "rate", 0.5, 0.9, of=("peer",), says="easy"),
        Target("ours", "rate", 0.8, of=("peer",), says="close"),
        Target("absent", "rate", 1, says="skipped"),
    ]
    page = results.render({"W2": {**section, "targets": [judge(each, figures).as_dict() for each in targets]}})
    assert "1 of 3 targets were met" in page
    assert "0 of these 1 goals were met" in page
    assert "- **Missed:** close: 0.796 x peer (required ≥ 0.8 x)\n- Not measured: skipped" in page
    assert "easy" not in page


def test_the_terminal_shows_ratios_and_every_target(section):
    shown = [" ".join(line.split()) for line in table.lines(section)]
    assert "peer 10,000 1.23 x" in shown
    assert "beside the peer 1.23 x peer ≥ 0.9 x met ≥ 1.2 x met" in shown


def test_the_median_of_the_rounds_ratios_is_judged_and_each_one_is_shown(section):
    rounds = [{"ours": {"rate": ours}, "peer": {"rate": peer}} for ours, peer in [(2, 1), (3, 3), (9, 5)]]
    assert judge(Target("ours", "rate", 1.8, of=("peer",)), rounds[1], [*rounds, {}]).ratio == 1.8
    section["by_round"] = [{"says": says, "ratios": {"rate": each}} for says, each in [("a", [2, 1.8]), ("b", [])]]
    assert "| ratio in each round | " in (page := results.render({"W2": section}))
    assert "| a | 2.00, 1.80 |\n\n" in page


def test_later_rounds_of_real_tasks_alternate_and_have_only_the_rows_of_targets():
    given = arguments.parse(["W19", "--only", "4 processes", "prefork", "--peers", "celery"])
    first, second, third = (list(steps(WORKLOADS["W19"], given.contenders, given.scale, n)) for n in range(3))
    assert second[::-1] == third == first[:-1]


def test_statements_count_only_what_they_used_between_two_readings():
    idle, meet = usage.Usage("SELECT 1", 9, 900.0, 9), "/* dhara:meet */ SELECT 2"
    before = {1: idle, 2: usage.Usage(meet, 1, 50.0, 10)}
    after = {1: idle, 2: usage.Usage(meet, 3, 54.0, 30), 3: usage.Usage("SELECT\n  3", 1, 5.0, 7)}
    used = [(each.name, *each[1:]) for each in usage.between(before, after)]
    assert used == [("SELECT 3", 1, 5.0, 7), ("dhara:meet", 2, 4.0, 20)]


def test_the_terminal_lists_the_statements_that_took_the_most_time(section):
    section["series"] = {"aged": {"statements": [["dhara:meet", 24, 578.0, 12_000.0]]}}
    shown = [" ".join(line.split()) for line in table.lines(section)]
    assert shown[-3:] == ["aged calls ms/call buffers/call", "dhara:meet 24 578.00 12,000", ""]


def test_the_page_keeps_the_sections_of_other_workloads(section, tmp_path):
    results.keep({**section, "workload": "W10", "title": "The old one"}, [], tmp_path)
    results.keep(section, ["w2.svg"], tmp_path)
    results.keep({**section, "title": "The new one"}, ["w2.svg"], tmp_path)
    page = (tmp_path / "RESULTS.md").read_text(encoding="utf-8")
    assert [line for line in page.splitlines() if line.startswith("## ")] == [
        "## W2: The new one",
        "## W10: The old one",
        "## Other workloads",
        "## Setup",
    ]
    assert "![w2.svg](plots/w2.svg)" in page


def test_a_comparison_with_an_earlier_commit_is_printed_but_not_recorded(section, monkeypatch):
    monkeypatch.setattr(arguments, "commit_of", str)
    assert not arguments.parse(["W2", "--against", "abc", "--keep"]).keep
    pair = {"row": "ours", "metric": "rate", **pairs.judge([0.99, 1.0, 1.01], at_most=False)}
    shown = [" ".join(line.split()) for line in table.lines({**section, "pairs": [pair]})]
    assert "ours: tasks/s 1.000 0.975 to 1.025 0.990 to 1.010 ≥ 0.98 ?" in shown


def test_the_page_names_the_processor_of_each_workload_if_they_differ(section):
    page = results.render({"W1": section, "W2": {**section, "machine": {**section["machine"], "cpu": "another one"}}})
    assert re.findall(r"^- (W\d): .*(a processor|another one)", page, re.MULTILINE) == [
        ("W1", "a processor"),
        ("W2", "another one"),
    ]


def test_the_page_lists_shared_conditions_once_and_the_others_for_each_workload(section):
    later = {"date": "2026-12-01T00:00:00+00:00", "versions": {"PostgreSQL": "15.18 (Debian)"}}
    page = results.render({"W1": {**section, **later, "contenders": {"peer": "changed"}}, "W2": section, "W3": section})
    assert page.count("a processor") == 1
    assert "- W1: 2026-12-01, 2 rounds, PostgreSQL 15.18\n- W2, W3: 2026-11-30, 2 rounds, PostgreSQL 18.6\n" in page
    assert page.endswith("\n\n- **peer**: changed\n")


def test_the_kept_page_is_made_from_the_kept_results():
    assert (results.FOLDER / "RESULTS.md").read_text(encoding="utf-8") == results.render(results.load())


def test_all_recorded_workloads_ran_on_one_kind_of_processor_and_on_the_version_that_the_manual_names():
    page = (results.FOLDER.parent / "docs/benchmarks.md").read_text(encoding="utf-8")
    runs = results.load()
    assert len({run["machine"]["cpu"] for run in runs.values()}) == 1
    [version] = {run["versions"]["django_dhara"].split()[0] for run in runs.values()}
    assert f"from version {version} " in page


def test_the_workloads_that_the_manual_quotes_together_ran_on_one_commit():
    page = (results.FOLDER.parent / "docs/benchmarks.md").read_text(encoding="utf-8")
    quoted, runs = {"W2", "W3", *re.findall(r"\bW\d+\b", page)}, results.load()  # it says "W1 to W4"
    assert len({runs[name]["versions"]["django_dhara"] for name in quoted}) == 1


@pytest.mark.parametrize(
    ("workload", "metric", "title", "cells"),
    [("W1", "rate", "do nothing", "| 3 | Dhara |"), ("W4", "p50", "to the start", "| 3 | Celery |")],
)
def test_the_readme_prefers_a_higher_rate_and_a_shorter_time(monkeypatch, workload, metric, title, cells):
    runs = results.load()
    rows = runs[workload]["rows"]
    rows["django-dhara"]["medians"][metric], rows["celery-defaults"]["medians"][metric] = 6, 2
    monkeypatch.setattr(results, "load", lambda: runs)
    [line] = (line for line in manual.headlines_table().splitlines() if title in line)
    assert line.endswith(cells)


def test_the_page_lists_the_workloads_without_figures(section):
    listed = re.findall(r"^- (W\d+): ", results.render({"W2": section}).partition("## Setup")[0], flags=re.MULTILINE)
    assert listed == [name for name in WORKLOADS if name != "W2"]


def test_the_reasons_name_exactly_the_workloads_that_missed_a_target():
    missed = {name for name, run in results.load().items() for each in run["targets"] if each["must_held"] is False}
    page = (results.FOLDER / "REASONS.md").read_text(encoding="utf-8")
    explained = page.partition("## Missed targets")[2].partition("\n## ")[0]
    assert set(re.findall(r"^- \*\*(W\d+)", explained, flags=re.MULTILINE)) == missed


def test_the_table_fits_a_terminal(section):
    shown = list(table.lines({**section, "failed": {"broken": "a reason " * 40}}))
    assert max(map(len, shown)) <= table.WIDTH
    assert any("broken" in line and "FAILED" in line for line in shown)


def test_without_matplotlib_there_are_no_plots_and_a_line_that_says_so(section, tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "matplotlib", None)
    said = []
    assert plots.draw({**section, "workload": "W4"}, said.append, tmp_path) == []
    assert "matplotlib is not installed" in said[0]


@pytest.mark.parametrize(
    ("workload", "series", "names"),
    [
        ("W2", {}, []),
        ("W4", {"latencies": [1.0, 2.0, 30.0]}, ["w4-latency.svg"]),
        ("W7", {}, ["w7-shapes.svg"]),
        ("W8", {"churn": [[0, 5.0], [1, 7.0]]}, ["w8-churn.svg"]),
        (
            "W25",
            soak.condense(dict.fromkeys(("memory a", "connections", "table b", "index c"), (1, 2)), 1),
            ["w25-soak.svg"],
        ),
    ],
)
def test_plots_are_pictures_in_the_folder(section, tmp_path, workload, series, names):
    pytest.importorskip("matplotlib", reason="of the dependency group bench")
    given = {**section, "workload": workload, "series": {"django-dhara": series} if series else {}}
    assert plots.draw(given, print, tmp_path) == names
    for name in names:
        assert "<svg" in (tmp_path / name).read_text(encoding="utf-8")


def test_progress_prints_few_lines_without_a_terminal():
    stream = io.StringIO()
    progress = Progress(2, stream)
    for _ in range(100):
        progress.step("a step")
        progress.set_share(0.5)
    progress.say("a word")
    assert stream.getvalue().splitlines() == ["  0%         a step", "a word"]


# --------------------------------------------------------------------------------------------------------- drivers


def test_drivers_import_and_declare_limits_only_when_needed():
    code = """
from benchmarks.ours import bare, driver, posts
from django_dhara.tasks import registry
registry.discover()
assert not registry.limited
from benchmarks.ours import limited
assert registry.limited
"""
    given = {"DJANGO_SETTINGS_MODULE": "benchmarks.ours.settings", "BENCH_DSN": "dbname=unused", "BENCH_WORKLOAD": "W1"}
    subprocess.run([sys.executable, "-c", code], cwd=ROOT, env=os.environ | given, check=True)


def test_extra_packages_go_into_one_environment_that_all_commits_share(monkeypatch, tmp_path):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.setattr(arguments, "commit_of", str)
    monkeypatch.setattr(environments, "_run", lambda command, folder: None)
    pair = arguments.parse(["W28", "--against", "abc"]).contenders
    assert environments.prepare(pair[0])[0][0] == sys.executable
    (ours, _), (earlier, variables) = [environments.prepare(replace(each, requirements=("pandas",))) for each in pair]
    assert ours == earlier
    assert Path(ours[0]).is_relative_to(tmp_path)
    assert variables["PYTHONPATH"].endswith(f"commit-abc{os.pathsep}{ROOT}")


def test_a_failing_driver_reports_its_last_output():
    code = "import sys; print('what went wrong', file=sys.stderr); sys.exit(3)"
    with (
        Process([sys.executable, "-c", code], ["setup"], os.environ) as process,
        pytest.raises(DriverFailed, match="`setup` ended with exit code 3") as failed,
    ):
        process.finish(20)
    assert failed.value.tail == "what went wrong"


def test_stopping_a_driver_stops_its_child_processes():
    code = "import subprocess, sys; p = subprocess.Popen(['sleep', '60'], stdout=sys.stdout); print(p.pid); p.wait()"
    with Process(["sh", "-c", "exec " + sys.executable + ' -c "$0"'], [code], os.environ) as process:
        group = process.pid
        assert process.cpu_seconds() >= 0
    until(lambda: is_gone(group))


def is_gone(group):
    """Returns whether no process of this group is left, not even a zombie."""
    try:
        os.killpg(group, 0)
    except ProcessLookupError:
        return True
    return False


@pytest.mark.parametrize("shape", ["empty", "1 M finished, 200,000 pending", "50 queues, 200,000 pending"])
@pytest.mark.django_db
def test_the_rows_of_a_shape_are_rows_that_a_claim_takes(shape, django_assert_max_num_queries):
    from django.db import connection

    from django_dhara.models import Task

    with connection.cursor() as cursor:
        for statement in statements(shape, Scale(quick=True)):
            cursor.execute(statement.replace("generate_series(1, ", "generate_series(1, 100 + 0 * "))
    assert Task.objects.ready().count() == 100
    ids = list(Task.objects.order_by("id").values_list("id", flat=True))
    assert ids == list(Task.objects.order_by("enqueued_at", "id").values_list("id", flat=True))


@pytest.mark.slow
def test_a_quick_run_prints_all_results_as_one_json_object():
    run = subprocess.run(
        [sys.executable, "-m", "benchmarks", "W1", "W10", "--quick", "--peers", "none", "--json"],
        cwd=ROOT, capture_output=True, text=True, env={**os.environ, "BENCH_PROFILE": "test-bench"},
    )  # fmt: skip
    assert run.returncode == 0, run.stderr
    workloads = json.loads(run.stdout)["workloads"]
    assert list(workloads) == ["W1", "W10"]
    w1, w10 = workloads["W1"], workloads["W10"]
    for name in ("django-dhara", "bare"):
        assert w1["rows"][name]["medians"]["rate"] > 0
        assert w1["rows"][name]["medians"]["rate_2"] > 0
    assert 0 < w1["rows"]["django-dhara"]["medians"]["statements"] < 1
    assert all(math.isfinite(ratio) for ratio in w1["rows"]["bare"]["ratios"].values())
    assert {(each["says"], each["must_held"]) for each in w10["targets"]} == {
        ("tasks that never started", True), ("starts beyond the first", True), ("tasks not COMPLETED", True)
    }  # fmt: skip
    assert w1["failed"] == w10["failed"] == {}
    assert w1["machine"]["cores"]
    assert w1["versions"]["PostgreSQL"]
    assert "W10  A burst" in run.stderr


@pytest.mark.parametrize(("highest", "is_noted"), [(15_000, False), (15_001, True)])
def test_the_page_shows_the_range_of_the_rounds_and_notes_a_wide_one(section, highest, is_noted):
    section["rows"]["peer"]["rounds"].append({"rate": highest})
    page, shown = results.render({"W2": section}), "\n".join(table.lines(section))
    assert f"| peer | 10,000 (10,000 to {highest:,}) |" in page
    assert ["Rounds differ by more than half: peer" in text for text in (page, shown)] == [is_noted] * 2


@pytest.mark.parametrize(("lowest", "is_noted"), [(1.0, True), (0.01, False)])
def test_a_wide_range_is_noted_for_any_figure_that_is_not_shown_as_zero(section, lowest, is_noted):
    section["metrics"].append({"name": "p99", "title": "p99 ms", "digits": 1})
    section["rows"]["peer"]["rounds"] = [{"rate": 10_000.0, "p99": p99} for p99 in (lowest, 2 * lowest)]
    assert ("Rounds differ by more than half: peer" in results.render({"W2": section})) is is_noted
