"""Errors of the private server, with messages that say what to do."""


class LocalDatabaseError(Exception):
    """The private PostgreSQL cannot be used; the message is one line that says why."""


class NoPostgres(LocalDatabaseError):
    """This machine has no PostgreSQL binaries. The user must install them or set DATABASE_URL."""
