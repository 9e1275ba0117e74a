"""Finds the secrets of stored tasks in SQL, by the rules of `tasks/sensitive.py`."""

from __future__ import annotations

import json
from collections.abc import Collection
from uuid import UUID

from django.db.models import BooleanField, Q, TextField
from django.db.models.expressions import RawSQL

from django_dhara.access.columns import displayed_text
from django_dhara.encoding import stored_options
from django_dhara.encoding.masking import MIN_LENGTH, SECRET_NAME, Secrets
from django_dhara.encoding.payload import OPTIONS_KEY
from django_dhara.models import Task
from django_dhara.tasks import registry, sensitive

_LAYOUT = f"(metadata #>> '{{{OPTIONS_KEY},{stored_options.LAYOUT}}}')"
#: The names that a task's positional arguments were stored under.
LAYOUT = RawSQL(_LAYOUT, (), TextField())  # noqa: S611 - a constant

_NAME, _OPTION = f"'{SECRET_NAME.pattern}'", f"'{sensitive.SECRET_OPTION}'"
_MAY_HAVE_SECRETS = f"(function = ANY (%s::text[]) OR concat({_LAYOUT}, ' ', payload) ~ {_NAME})"
#: `part` has each value among the arguments, at any depth. The ORM has no WITH RECURSIVE.
_PARTS = f"""WITH RECURSIVE part(path, item, is_secret) AS (
    SELECT ARRAY[side], payload -> side, false FROM (VALUES ('args'), ('kwargs')) AS root(side)
    UNION ALL
    SELECT path || child.name, child.item, is_secret OR child.name ~ {_NAME} OR coalesce(
        cardinality(path) = 1 AND (child.name ~ own.pattern OR path = '{{args}}' AND (
            split_part(split_part({_LAYOUT}, '*', 1), ',', child.number) ~ concat_ws('|', own.pattern, {_NAME})
            OR child.item #>> '{{}}' ~ ({_OPTION} || '=')
            OR child.number > 1 AND part.item ->> (child.number - 2) ~ ({_OPTION} || '$'))), false)
    FROM part, (SELECT %s::jsonb ->> function) AS own(pattern), LATERAL (
        SELECT key, value, NULL FROM jsonb_each(CASE jsonb_typeof(part.item) WHEN 'object' THEN part.item END)
        UNION ALL
        SELECT (ordinality - 1)::text, value, ordinality::int
        FROM jsonb_array_elements(CASE jsonb_typeof(part.item) WHEN 'array' THEN part.item END) WITH ORDINALITY
    ) AS child(name, item, number)
),
secret(path, text) AS MATERIALIZED (
    SELECT path, regexp_replace(item #>> '{{}}', {_OPTION} || '=|^(Bearer|Basic|Token) ', '') FROM part WHERE is_secret
)"""
_IS_IN = f"length(secret.text) >= {MIN_LENGTH} AND strpos({{}}, secret.text) > 0"
_REVEALS = "secret.path[:cardinality(part.path)] = part.path OR " + _IS_IN.format("part.item #>> '{}'")


def shows_part(condition: str, *values: object) -> Q:
    """Return a filter that keeps a search from matching a secret. Combine it with the filter that finds the value.

    A task that may have secrets passes only if one of its values meets the condition, and has no secret in it.

    Args:
        condition: SQL about the value's `path` in the payload, and the `item` itself as jsonb. It may use `secret`.
        values: its parameters.
    """
    is_visible = f"NOT EXISTS (SELECT FROM secret WHERE {_REVEALS})"
    return _guard(f"EXISTS (SELECT FROM part WHERE {condition} AND {is_visible})", values)


def shows_key() -> Q:
    """Return a filter for the tasks whose idempotency key contains none of their secrets."""
    return _guard(f"NOT EXISTS (SELECT FROM secret WHERE {_IS_IN.format('idempotency_key')})", ())


def _guard(condition: str, values: tuple[object, ...]) -> Q:
    patterns = sensitive.own_patterns()
    statement = f"CASE WHEN {_MAY_HAVE_SECRETS} THEN ({_PARTS} SELECT {condition}) ELSE true END"
    return Q(RawSQL(statement, ([*patterns], json.dumps(patterns), *values), BooleanField()))  # noqa: S611 - the values are bound


def load_secrets(alias: str, ids: Collection[UUID]) -> dict[UUID, Secrets]:
    """Return the secrets of each of these tasks. Only the payloads that may have any are read."""
    found = dict.fromkeys(ids, sensitive.find_secrets(None, ""))
    may_have = RawSQL(_MAY_HAVE_SECRETS, ([*sensitive.own_patterns()],), BooleanField())  # noqa: S611 - the values are bound
    rows = Task.objects.using(alias).filter(may_have, id__in=ids)
    for id_, function, text, layout in rows.values_list("id", "function", displayed_text("payload"), LAYOUT):
        found[id_] = sensitive.find_secrets(registry.find(function), text, layout)
    return found


def secrets_of(alias: str, id_: UUID) -> Secrets:
    return load_secrets(alias, [id_])[id_]
