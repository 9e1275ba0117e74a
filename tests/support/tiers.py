"""A pytest plugin that runs the tiers which `--tier` names, and says how many tests of the others it has left out.

The nearest of the markers `quick`, `thorough` and `slow` is a test's tier: that of its case, its function, its class or
its module. A test without one is quick.
"""

from collections import Counter

import pytest

TIERS = ("quick", "thorough", "slow")
_LEFT_OUT = pytest.StashKey[dict]()


def pytest_addoption(parser):
    parser.addoption(
        "--tier",
        help="quick, thorough, slow, several of them with commas, or all. "
        "The default is quick, or quick,thorough if you name folders, files or tests.",
    )


def pytest_configure(config):
    chosen_tiers(config)  # refuse a wrong name before anything is collected
    config.stash[_LEFT_OUT] = {}


def chosen_tiers(config):
    is_named = config.args_source == pytest.Config.ArgsSource.ARGS
    text = config.getoption("tier") or ("quick,thorough" if is_named else "quick")
    tiers = TIERS if text == "all" else [name.strip() for name in text.split(",")]
    if not set(tiers) <= set(TIERS):
        raise pytest.UsageError(f"--tier {text} is unknown. Use {', '.join(TIERS)}, several of them, or all.")
    return tiers


def tier_of(item):
    of_case = item.callspec.marks if hasattr(item, "callspec") else ()
    return next((marker.name for marker in (*of_case, *item.iter_markers()) if marker.name in TIERS), "quick")


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config, items):
    tiers = chosen_tiers(config)
    left_out = [item for item in items if tier_of(item) not in tiers]
    items[:] = [item for item in items if tier_of(item) in tiers]
    config.hook.pytest_deselected(items=left_out)
    config.stash[_LEFT_OUT] = dict(Counter(map(tier_of, left_out)))
    if hasattr(config, "workeroutput"):  # with pytest-xdist, the main process collects nothing
        config.workeroutput["left_out"] = config.stash[_LEFT_OUT]


@pytest.hookimpl(optionalhook=True)
def pytest_testnodedown(node):
    node.config.stash[_LEFT_OUT] |= getattr(node, "workeroutput", {}).get("left_out", {})


def pytest_terminal_summary(terminalreporter, config, exitstatus):
    if exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED and config.getoption("markexpr"):
        terminalreporter.write_line(f"No test matches -m '{config.getoption('markexpr')}'. Use -m to choose others.")
    left_out = config.stash[_LEFT_OUT]
    if left_out and not config.getoption("tier"):
        counts = " and ".join(f"{left_out[tier]} {tier}" for tier in TIERS if tier in left_out)
        terminalreporter.write_line(f"Tests of other tiers that have not run: {counts}. See --tier in CONTRIBUTING.md.")
