"""The hook for django-tenants. Every step records its schema, so a tenant that outlives its run is noticed, too."""

from django_dhara import enqueue_many
from tests.chaos.mixed.capabilities.basics import plain
from tests.chaos.mixed.capabilities.coroutines import awaits
from tests.chaos.mixed.catalog import action, cause, function, occurrence, rule
from tests.chaos.mixed.records import note
from tests.chaos.mixed.steps import drawn
from tests.chaos.mixed.tenancy import HAS_HOOK, PUBLIC, schema_context

DELETED = "deleted"
SCHEMA = "INSERT INTO chaos_tenant (schema_name) VALUES ('acme'), ('globex')"


def enqueue_for_tenants(user):
    """The function None stands for any step. The parts that a step adds have its tenant."""
    with user.maybe_transaction():
        for schema, functions in (("acme", [awaits, None]), ("globex", [awaits, None]), (DELETED, [plain])):
            uids = [user.name() for _ in functions]
            user.made += uids
            with schema_context(schema):
                enqueue_many(
                    drawn(user.draw, uid, each, tenant=schema) for uid, each in zip(uids, functions, strict=True)
                )


@function()
def settle_month(context):
    """All tenants enqueue this with the same key."""


def enqueue_one_key_for_tenants(user):
    keyed = settle_month.using(idempotency_key=user.name())
    with user.transaction():
        ids = []
        for schema in ("acme", "globex", PUBLIC) * 2:
            with schema_context(schema):
                ids.append(keyed.enqueue().id)
        note("tenant keys", ids=ids)


if HAS_HOOK:
    action("user", 0.5)(enqueue_one_key_for_tenants)
    action("user", 2)(enqueue_for_tenants)


def _tenant_of(e, life):
    return _tenant_of(e, e.named[life.kwargs["part_of"]]) if "part_of" in life.kwargs else life.kwargs.get("tenant")


@rule("tenant")
def each_step_runs_as_the_tenant_of_its_caller(e):
    for each in e.of("schema"):
        wanted = _tenant_of(e, e.lives[each["id"]]) or PUBLIC
        if each["schema"] != wanted or wanted == DELETED:
            yield f"task {each['id']} of the tenant {wanted} ran in the schema {each['schema']}", each


@rule("tenant")
def a_key_finds_one_task_in_each_scope(e):
    for each in e.noted("tenant keys"):
        ids = each["ids"]
        if ids[:3] != ids[3:] or len(set(ids)) != 3:
            yield "the calls of three tenants with one key have found the wrong tasks", each


@cause
def belongs_to_a_deleted_tenant(e, version):
    return version.kwargs.get("tenant") == DELETED and (version.error_class or "").endswith(".Discard")


@occurrence("async steps run as a tenant", 1)
def async_steps(e):
    ids = {life.id for life in e.lives_of(awaits)}
    return sum(each["schema"] != PUBLIC and each["id"] in ids for each in e.of("schema"))
