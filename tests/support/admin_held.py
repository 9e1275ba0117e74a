"""Redaction and old tables, for the tests of held tasks."""

REDACTED = {"REDACT": f"{__name__}.redact"}
