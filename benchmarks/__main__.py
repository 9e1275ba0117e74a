"""The command: `python -m benchmarks W1 [W2 ...|all]`; see `README.md` beside this file."""

from __future__ import annotations

import json
import signal
import sys
from collections.abc import Sequence
from typing import NoReturn

from benchmarks import arguments, plots, results, server, table
from benchmarks.progress import Progress
from benchmarks.run import Run, Section, count_steps
from example_project.localdb.errors import LocalDatabaseError


def main(words: Sequence[str] | None = None) -> int:
    """Run what the command line says; return the exit code."""
    given = arguments.parse(words)
    signal.signal(signal.SIGTERM, _interrupted)
    progress = Progress(count_steps(given.workloads, given.contenders, given.rounds, given.scale))
    sections: list[Section] = []
    try:
        with server.running() as running:
            if running.others():
                progress.say("benchmarks: another run is using the same server, so the figures of both are invalid")
            run = Run(running, given.contenders, given.rounds, given.scale, progress)
            for section in run.sections(given.workloads):
                sections.append(section)
                _tell(section, progress, given)
    except KeyboardInterrupt:
        progress.say("benchmarks: interrupted; the finished workloads are kept")
        return 130
    except (LocalDatabaseError, OSError) as error:
        progress.say(f"benchmarks: {error}")
        return 1
    progress.close()
    if given.json:
        print(json.dumps({"workloads": {section["workload"]: section for section in sections}}))
    return 1 if any(section["failed"] for section in sections) else 0


def _tell(section: Section, progress: Progress, given: arguments.Arguments) -> None:
    progress.close()
    for line in table.lines(section):
        print(line, file=sys.stderr if given.json else sys.stdout, flush=True)
    if given.keep:
        results.keep(section, plots.draw(section, progress.say))


def _interrupted(*_: object) -> NoReturn:
    raise KeyboardInterrupt


if __name__ == "__main__":
    sys.exit(main())
