"""Try a seeded sample of mutants. Run the command again to resume it, and delete build/mutants for a new sample."""

import argparse
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from queue import Queue

from example_project.localdb.place import PROJECT
from tests.mutants import survey
from tests.mutants.sample import Mutant, draw

FOLDER = PROJECT / "build" / "mutants"
SAMPLE, RESULTS, SURVEYED = FOLDER / "sample.json", FOLDER / "results.jsonl", FOLDER / "surveyed"
PYTEST = (sys.executable, "-m", "pytest", "-q", "--tier", "quick,thorough")
#: The tests that check the text of the source, rather than what it does.
NOT_BEHAVIOR = ("tests/repository/", "tests/static_types/")
#: The exit code of pytest if it has left out all the given tests, such as slow ones.
NO_TESTS = 5
SURVIVED, OUTDATED, UNCLEAR = "survived", "outdated", "unclear"


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.mutants", description=__doc__)
    parser.add_argument("--count", type=int, default=300, help="the size of a new sample")
    parser.add_argument("--seed", type=int, default=1, help="the seed of a new sample")
    parser.add_argument("--jobs", type=int, default=2, help="how many mutants to try at once")
    parser.add_argument("--seconds", type=float, default=20, help="how long the tests of one mutant may take")
    parser.add_argument("--again", type=int, nargs="*", metavar="NUMBER", help="try these survivors again, or all")
    parser.add_argument("--tests", nargs="+", help="run these tests, such as new ones, instead of choosing some")
    options = parser.parse_args()

    FOLDER.mkdir(parents=True, exist_ok=True)
    if not SAMPLE.exists():
        SAMPLE.write_text(json.dumps(draw(PROJECT, options.count, options.seed)))
    if not SURVEYED.exists():
        run_survey()
    mutants, results = [Mutant(*each) for each in json.loads(SAMPLE.read_text())], read_results()
    numbers = [number for number in range(len(mutants)) if results.get(number, UNCLEAR).startswith(UNCLEAR)]
    if options.again is not None:
        numbers = options.again or [number for number, result in results.items() if result == SURVIVED]
    try_all({number: mutants[number] for number in numbers}, options)
    report(mutants, read_results())


@contextmanager
def copy_of_the_project():
    with tempfile.TemporaryDirectory(prefix="dhara-mutants-") as folder:
        Path(folder).chmod(0o711)  # the account that runs PostgreSQL passes through
        ignored = shutil.ignore_patterns(".venv", ".tox", ".localdb", "build", ".*_cache", "__pycache__")
        yield shutil.copytree(PROJECT, Path(folder) / "project", ignore=ignored)


def run_survey():
    """Run all tests once. Those that fail are not used, because they would seem to catch every mutant."""
    for name in "lines.jsonl", "tests.jsonl":
        (FOLDER / name).write_text("")
    with copy_of_the_project() as copy:
        environ = os.environ | {survey.FOLDER: str(FOLDER)}
        if subprocess.run([*PYTEST, "-p", survey.__name__], cwd=copy, env=environ, check=False).returncode > 1:
            sys.exit("The survey did not finish.")
    SURVEYED.touch()


def try_all(mutants, options):
    (seconds, tests), waiting = survey.read(FOLDER), Queue()
    gone = {test for test in seconds if not _exists(test)}
    for found in tests.values():
        found.difference_update(gone)
    for each in (*mutants.items(), *[None] * options.jobs):
        waiting.put(each)

    def work(_):
        with copy_of_the_project() as copy:
            for number, mutant in iter(waiting.get, None):
                result = try_one(copy, mutant, options.tests or choose_tests(mutant, tests, seconds, options.seconds))
                with RESULTS.open("a") as file:
                    print(json.dumps([number, result]), file=file)
                print(f"{number:3} {mutant.path}:{mutant.line} {result}", flush=True)

    with ThreadPoolExecutor(options.jobs) as pool:
        list(pool.map(work, range(options.jobs if mutants else 0)))


def _exists(test):
    """A test may have been removed since the survey."""
    path, *_, name = test.partition("[")[0].split("::")
    return (PROJECT / path).exists() and name in (PROJECT / path).read_text()


def choose_tests(mutant, tests, seconds, budget):
    """Return the tests that run the mutant's line and fit into the budget, starting with the most promising."""
    found = set().union(*(tests[mutant.path, line] for line in mutant.watched)) or tests[mutant.path, survey.ANY_LINE]
    words, cases = _stems(mutant.path.removeprefix("django_dhara/").removesuffix(".py")), Counter()

    def cost(test):
        cases[function := test.partition("[")[0]] += 1
        is_near = len(words & _stems(function.partition("::")[0])) + bool(words & _stems(function))
        return (seconds[test] + 0.3) * cases[function] ** 0.5 / 4**is_near

    chosen = []
    for test in sorted(sorted(test for test in found if not test.startswith(NOT_BEHAVIOR)), key=cost):
        if chosen and budget < seconds[test]:
            continue
        budget -= seconds[test] + 0.05
        chosen.append(test)
    return chosen


def _stems(text):
    return {word[:4] for word in re.findall("[a-z]{3,}", text)} - {"test"}


def try_one(copy, mutant, tests):
    """Return the test that has caught the mutant, or why none has."""
    path = copy / mutant.path
    source = path.read_text() if path.exists() else ""
    if (mutated := mutant.apply(source)) is None:
        return OUTDATED
    if not tests:
        return SURVIVED
    _replace(path, mutated)
    try:
        code, output = _run_tests(copy, tests)
    finally:
        _replace(path, source)
    if code == 0:
        return SURVIVED
    failed = re.search(r"^(?:FAILED|ERROR) (tests/.*)", output, re.MULTILINE)
    test = next((test for test in tests if failed and failed[1].startswith(test)), tests[0])
    if code < 0 or "KeyboardInterrupt" in output:
        return f"{UNCLEAR}: pytest was stopped, or has not found a test"
    if test not in _passed and _run_tests(copy, [test])[0] != 0:
        return f"{UNCLEAR}: {test} does not pass without the mutant"
    _passed.add(test)
    return failed[1][:200] if failed else f"pytest has crashed: {output.strip().splitlines()[-1][:200]}"


#: The tests that were seen to pass without a mutant.
_passed = set()


def _run_tests(copy, tests):
    command = [*PYTEST, "-x", "-n", "0", "-p", "no:randomly", "-rfE", "--tb=line", *tests]
    run = subprocess.run(command, cwd=copy, capture_output=True, check=False)
    output = (run.stdout + run.stderr).decode(errors="replace")
    if run.returncode == NO_TESTS or re.search("^ERROR: (file or directory )?not found", output, re.MULTILINE):
        return -1, output
    return run.returncode, output


def _replace(path, text):
    """Python would keep the old bytecode if the file had the same size and was written in the same second."""
    path.write_text(text)
    for cached in path.parent.glob(f"__pycache__/{path.stem}.*"):
        cached.unlink()


def read_results():
    return dict(map(json.loads, RESULTS.read_text().splitlines())) if RESULTS.exists() else {}


def report(mutants, results):
    for number in sorted(number for number, result in results.items() if result == SURVIVED):
        path, line, before, after, _ = mutants[number]
        print(f"\n{number} {path}:{line}\n- {before.splitlines()[0].strip()}\n+ {after.splitlines()[0].strip()}")
    words = (result.partition(":")[0] for result in results.values())
    counts = Counter(word if word in (SURVIVED, OUTDATED, UNCLEAR) else "caught" for word in words)
    print(f"\n{counts['caught']} caught, {counts[SURVIVED]} survived, {counts[OUTDATED]} no longer apply")
    if counts[UNCLEAR]:
        sys.exit(f"{counts[UNCLEAR]} results are unclear. Run the command again to repeat them.")


if __name__ == "__main__":
    main()
