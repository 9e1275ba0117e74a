from __future__ import annotations

import argparse
from datetime import timedelta
from typing import Any

from django.core.management.base import CommandError, CommandParser
from django.db.models.functions import Now

from django_dhara.access import tokens
from django_dhara.encoding.payload import plain
from django_dhara.management import flags
from django_dhara.models import Token

#: The maximum number of tokens to list. The newest are listed first.
_MAX_ROWS = 1000


class Command(flags.Command):
    help = "Create, list and revoke bearer tokens for the HTTP API. A token is shown once; only its hash is stored."

    def add_arguments(self, parser: CommandParser) -> None:
        subparsers = parser.add_subparsers(dest="verb", required=True, metavar="create|list|revoke")
        create_parser = subparsers.add_parser("create", help="Create a token and print it.")
        create_parser.add_argument("name", type=flags.parse_name, help="The token's owner or purpose.")
        create_parser.add_argument(
            "--scopes",
            type=_parse_scopes,
            action=flags.OneList,
            default=("read",),
            metavar="NAMES",
            help=f"Comma-separated: {', '.join(tokens.SCOPES)}. Default: read.",
        )
        create_parser.add_argument(
            "--queues",
            type=flags.parse_names,
            action=flags.OneList,
            default=(),
            metavar="NAMES",
            help="Comma-separated queues that the token is limited to. Default: all.",
        )
        create_parser.add_argument(
            "--days", type=_parse_days, metavar="DAYS", help="Days until the token expires. Default: never."
        )
        subparsers.add_parser("list", help="List all tokens, without their secrets.")
        revoke_parser = subparsers.add_parser("revoke", help="Revoke a token immediately.")
        revoke_parser.add_argument("id", type=flags.parse_count, help="The token's id, as shown by `list`.")
        for subparser in subparsers.choices.values():
            flags.use_one_line_errors(subparser)

    def handle(self, *args: Any, verb: str, **options: Any) -> None:
        {"create": self._create, "list": self._list, "revoke": self._revoke}[verb](options)

    def _create(self, options: dict[str, Any]) -> None:
        days = options["days"]
        expires_at: Any = None if days is None else Now() + timedelta(days=days)
        try:
            row, secret = tokens.create(
                options["name"],
                options["scopes"],
                queues=options["queues"],
                expires_at=expires_at,
                created_by="dhara_token",
            )
        except ValueError as error:
            raise CommandError(str(error), returncode=2) from None
        self.stderr.write(f"Created token {row.pk}. It will not be shown again:")
        self.stdout.write(secret)

    def _list(self, options: dict[str, Any]) -> None:
        rows = Token.objects.using(tokens.alias()).order_by("-pk").annotate(now=Now())[:_MAX_ROWS]
        for row in rows:
            queues = ",".join(row.queues) or "all queues"
            last_used = f"{row.used_at:%Y-%m-%d %H:%M}" if row.used_at else "never"
            columns = [str(row.pk), f"{row.hint}...", _token_status(row), ",".join(row.scopes), queues]
            self.stdout.write("  ".join([*columns, f"used {last_used}", plain(row.name)]))

    def _revoke(self, options: dict[str, Any]) -> None:
        if not tokens.revoke(options["id"]):
            raise CommandError(f"There is no valid token {options['id']}.")
        self.stdout.write(f"Token {options['id']} is revoked.")


def _token_status(row: Any) -> str:
    if row.revoked_at:
        return "revoked"
    return "expired" if row.expires_at and row.expires_at <= row.now else "valid"


def _parse_days(raw: str) -> float:
    days = flags.duration_parser("days", 36_500)(raw)
    if not days:
        raise argparse.ArgumentTypeError("must be more than 0 days")
    return days


def _parse_scopes(raw: str) -> tuple[str, ...]:
    scopes = flags.parse_names(raw)
    if not set(scopes) <= set(tokens.SCOPES):
        raise argparse.ArgumentTypeError(f"must be one or more of {', '.join(tokens.SCOPES)}, not {raw!r}")
    return scopes
