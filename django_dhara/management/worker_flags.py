"""The command-line options of `dhara_worker`."""

from __future__ import annotations

import argparse
from typing import Any

from django.core.management.base import CommandParser

from django_dhara.conf import capacity
from django_dhara.formatters import FORMATTERS
from django_dhara.management import console, flags

#: The flag and the help text for each option of a backend that a flag can override.
_OPTION_FLAGS = {
    "concurrency": ("--concurrency", "Number of threads for synchronous functions."),
    "processes": ("--processes", "Number of child processes to use instead of threads, or auto to use all cores."),
    "max_tasks_per_child": ("--max-tasks-per-child", "Replace a child process after this many tasks (0 means never)."),
    "max_child_memory_mb": (
        "--max-child-memory-mb",
        "Replace a child process that uses more memory than this after a task (0 means never).",
    ),
    "max_memory_mb": (
        "--max-memory-mb",
        "Drain and exit when the worker and its children use more memory than this (0 means never).",
    ),
    "async_concurrency": ("--async-concurrency", "Number of `async def` functions that can run at once."),
    "poll_seconds": ("--poll-interval", "Interval between polls of an empty queue."),
    "drain_seconds": ("--drain-timeout", "How long running functions get to finish after a stop signal."),
}
OPTIONS = tuple(_OPTION_FLAGS)
#: The option for each key of `--capacity`. A key is the name of a flag or of its option.
CAPACITY_KEYS = capacity.SLOT_KEYS | {
    key: option for option in OPTIONS for key in (_OPTION_FLAGS[option][0].removeprefix("--"), option.replace("_", "-"))
}


def add_flags(parser: CommandParser) -> None:
    _add_selection(parser)
    _add_capacity(parser)
    for option, (flag, help_text) in _OPTION_FLAGS.items():
        flags.add_option(parser, flag, option, help_text)
    flags.add_switch(parser, "--burst", "DHARA_BURST", "Stop when no task is ready.")
    flags.add(
        parser, "--max-tasks", "DHARA_MAX_TASKS", "Stop after this many tasks.", read=flags.parse_count, metavar="N"
    )  # fmt: skip
    flags.add(
        parser, "--name", "DHARA_NAME", "Name to display. Default: host and pid.", read=flags.parse_name, default=""
    )
    flags.add(
        parser, "--heartbeat-file", "DHARA_HEARTBEAT_FILE", "Touch this file while the control loop is running.",
        default="", metavar="PATH",
    )  # fmt: skip
    flags.add(
        parser, "--metrics-port", "DHARA_METRICS_PORT",
        "Serve /metrics and /livez on this port (0 picks a free port).",
        read=flags.parse_port, default=None, metavar="PORT",
    )  # fmt: skip
    flags.add(
        parser, "--metrics-host", "DHARA_METRICS_HOST", "Address for --metrics-port. Default: 127.0.0.1.",
        read=flags.parse_name, default="127.0.0.1", metavar="ADDRESS",
    )  # fmt: skip
    flags.add(
        parser, "--log-format", console.LOG_FORMAT_ENV_VAR, "Format of log records in the terminal: text or json.",
        read=flags.one_of(*FORMATTERS), default=None, metavar="FORMAT",
    )  # fmt: skip
    _add_switches(parser)


def _add_selection(parser: CommandParser) -> None:
    flags.add(
        parser, "--queues", "DHARA_QUEUES", "Serve only these queues, comma-separated. Default: all.",
        read=flags.parse_names, action=flags.OneList, default=(), metavar="NAMES",
    )  # fmt: skip
    flags.add(
        parser, "--exclude-queues", "DHARA_EXCLUDE_QUEUES", "Serve all queues except these, comma-separated.",
        read=flags.parse_names, action=flags.OneList, default=(), metavar="NAMES",
    )  # fmt: skip
    flags.add(
        parser, "--backend", "DHARA_BACKEND",
        "Aliases in TASKS, comma-separated. Each backend or shard gets a worker process of its own. Default: default.",
        default="default", metavar="ALIASES",
    )  # fmt: skip
    parser.add_argument(
        "--supervisor", type=int, metavar="PID", help="Set by this command for the workers that it starts."
    )


def _add_capacity(parser: CommandParser) -> None:
    flags.add(
        parser, "--capacity", capacity.VARIABLE,
        "Give queues a worker with its own flags, as in video:processes=2 or mail,sms:threads=10. Repeat the flag, or "
        "separate groups with semicolons. One more worker serves the other queues.",
        read=_check_capacity, type=_check_capacity, action=_AddGroups, default=(), metavar="QUEUES:KEY=VALUE",
    )  # fmt: skip
    parser.add_argument("--group", type=int, metavar="N", help="Set by this command for the workers that it starts.")


class _AddGroups(argparse.Action):
    """Collects repeated flags. Together, they replace the environment variable."""

    def __call__(self, parser: Any, namespace: Any, values: Any, option_string: str | None = None) -> None:
        earlier = getattr(namespace, self.dest)
        setattr(namespace, self.dest, [*(() if earlier is self.default else earlier), *values])


def _check_capacity(raw: str) -> tuple[str]:
    parse_capacity(raw)
    return (raw,)


def parse_capacity(raw: str) -> tuple[capacity.Group, ...]:
    try:
        groups = capacity.parse_groups(raw, CAPACITY_KEYS)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None
    for group in groups:
        flags.parse_names(",".join(group.queues))
    return groups


def _add_switches(parser: CommandParser) -> None:
    flags.add_switch(parser, "--reap", "DHARA_REAP", "Also rescue tasks from lost workers.", default=True)
    flags.add_switch(parser, "--prune", "DHARA_PRUNE", "Also delete old finished tasks.", default=True)
    flags.add_switch(parser, "--schedule", "DHARA_SCHEDULE", "Also enqueue scheduled tasks.", default=True)
    flags.add_switch(
        parser, "--reload", "DHARA_RELOAD",
        "Restart when code changes. Default: on if DEBUG is set, except with --burst.",
        default=None,
    )  # fmt: skip
