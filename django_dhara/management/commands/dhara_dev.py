from __future__ import annotations

import sys
from contextlib import suppress
from typing import Any

from django.core.management.base import CommandError, CommandParser
from django.utils import autoreload

from django_dhara.compat import task_backends
from django_dhara.management import flags, worker_flags
from django_dhara.management.development import ServerAndWorker

#: Django's switches that the worker gets, too.
_SHARED_SWITCHES = ("--no-color", "--force-color", "--skip-checks", "--traceback")


class Command(flags.Command):
    help = (
        "Run the project's runserver and a worker, for development. Options after -- go to dhara_worker, and all "
        "others to runserver. Exit code: 0 after a clean shutdown by a signal, 2 if an option of the worker cannot be "
        "parsed, 1 otherwise."
    )
    requires_system_checks = ()  # both processes run the checks, and wait for a fix
    _is_own_process = False

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("addrport", nargs="?", help="Port number, or address:port.")
        parser.add_argument("--noreload", action="store_true", help="Do not restart either process when code changes.")

    def run_from_argv(self, argv: list[str]) -> None:
        """Set aside the options of the two commands. Any app can add options to runserver, so they are not checked."""
        self._is_own_process = argv[1:2] == sys.argv[1:2]
        end = argv.index("--") if "--" in argv else len(argv)
        self._server_args, self._worker_args = argv[2:end], argv[end + 1 :]
        unknown: list[str] = []
        with suppress(CommandError):  # Django parses the options again, and then reports the error
            _, unknown = self.create_parser(argv[0], argv[1]).parse_known_args(self._server_args)
        super().run_from_argv([*argv[:2], *(arg for arg in self._server_args if arg not in unknown)])

    def handle(self, *args: Any, **options: Any) -> None:
        self.require_posix()
        if not self._is_own_process:
            raise CommandError("dhara_dev needs a process of its own, so run it with manage.py.")
        _check_worker_args(self._worker_args)
        manage = [str(arg) for arg in autoreload.get_child_arguments()[: 1 - len(sys.argv)]]
        server = [*manage, "runserver", *self._server_args]
        worker = [*manage, "dhara_worker", *self._shared_args(options), *self._worker_args]
        self.finish(ServerAndWorker(server, worker).run())

    def _shared_args(self, options: dict[str, Any]) -> list[str]:
        return [
            "--no-reload" if options["noreload"] else "--reload",
            *(f"--{name}={options[name]}" for name in ("settings", "pythonpath") if options[name]),
            *(arg for arg in self._server_args if arg in _SHARED_SWITCHES),
        ]


def _check_worker_args(args: list[str]) -> None:
    """Report an invalid value or a backend that has no workers, before anything has started."""
    parser = CommandParser(prog="dhara_worker", add_help=False, called_from_command_line=True)
    worker_flags.add_flags(parser)
    flags.use_one_line_errors(parser)
    given = parser.parse_known_args(args)[0].backend
    for alias in [given] if given in task_backends.settings else given.split(","):
        try:
            flags.get_backends(alias.strip())
        except CommandError as error:
            reason = str(error).removeprefix(f"--backend {alias}: ")
            raise CommandError(f"{reason} To run the site without a worker, use runserver.") from None
