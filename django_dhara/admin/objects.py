"""Shows the model instances among a task's arguments by name, with links to their own admin pages."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

from django.conf import settings
from django.contrib.admin.utils import quote
from django.db import DEFAULT_DB_ALIAS, router, transaction
from django.db.models import Model
from django.http import HttpRequest
from django.urls import NoReverseMatch, reverse
from django.utils.html import format_html
from django.utils.safestring import SafeString
from django.utils.text import capfirst

from django_dhara.access.chosen_rows import has_table
from django_dhara.admin.links import link_or_text
from django_dhara.admin.text import NAME_LENGTH, format_name
from django_dhara.encoding.objects import Reference, normalize_key
from django_dhara.encoding.typed import plain_key
from django_dhara.telemetry import log_lines


class ShownObject(NamedTuple):
    kind: str
    name: str
    url: str

    @property
    def html(self) -> SafeString:
        link = link_or_text(self.url, format_name(self.name, NAME_LENGTH))
        return format_html('<span class="dhara-object" title="{}">{}</span>', self.kind, link)


def load_objects(request: HttpRequest, site: Any, references: Iterable[Reference]) -> dict[Reference, ShownObject]:
    """Look up the instances that the user may view, with one query for each model."""
    by_model: dict[type[Model], list[Reference]] = defaultdict(list)
    for reference in references:
        if site.is_registered(reference.model):  # its admin decides who may see which rows
            by_model[reference.model].append(reference)
    found: dict[Reference, ShownObject] = {}
    for model, group in by_model.items():
        try:
            reachable = list(filter(_is_within_reach, group))
            with transaction.atomic(using=router.db_for_read(model)):
                shown = dict(_load(request, site, model, {reference.key for reference in reachable}))
        except Exception as error:  # noqa: BLE001 - routers, `get_queryset()` and `__str__()` are the project's code
            label = model._meta.label  # noqa: SLF001
            log_lines.OBJECTS_NOT_READ.log_throttled(label, model=label, error_class=type(error).__name__)
        else:
            found |= {each: shown[key] for each in reachable if (key := normalize_key(model, each.key)) in shown}
    return found


def _is_within_reach(reference: Reference) -> bool:
    """Whether the model's admin shows this very row. In another database or schema, its key belongs to another one."""
    config = reference.model._meta.app_config  # noqa: SLF001
    names = {config.name, f"{type(config).__module__}.{type(config).__name__}"}
    is_of_tenant = hasattr(settings, "TENANT_TYPES") or not names.isdisjoint(getattr(settings, "TENANT_APPS", ()))
    return not is_of_tenant and (reference.database or DEFAULT_DB_ALIAS) == router.db_for_write(reference.model)


def _load(request: HttpRequest, site: Any, model: type[Model], keys: set[str]) -> Iterator[tuple[str, ShownObject]]:
    meta, model_admin = model._meta, site.get_model_admin(model)  # noqa: SLF001
    if not model_admin.has_view_or_change_permission(request):
        return
    rows = model_admin.get_queryset(request).filter(pk__in=keys)
    if isinstance(related := model_admin.get_list_select_related(request), list | tuple) and related:
        rows = rows.select_related(*related)
    for row in rows:
        if model_admin.has_view_or_change_permission(request, row):
            url = admin_page(site, model, "change", quote(row.pk))
            key = normalize_key(model, plain_key(row, meta.pk))
            yield key, ShownObject(str(capfirst(meta.verbose_name)), str(row), url)


def admin_page(site: Any, model: type[Model], view: str, *arguments: Any) -> str:
    """Return the URL of one of a model's pages on this admin site, or "" if there is no such page."""
    meta = model._meta  # noqa: SLF001
    try:
        name = f"admin:{meta.app_label}_{meta.model_name}_{view}"
        return reverse(name, args=arguments, current_app=site.name)
    except NoReverseMatch:
        return ""


def picker_context(request: HttpRequest, site: Any, field: Any) -> dict[str, Any]:
    """Return what a form shows beside the field for a model: a link to a list to choose from, and the chosen row."""
    model, key = field.field.model, str(field.value() or "")
    key = key if field.field.is_exact_key(key) else key.strip()
    may_choose = site.is_registered(model) and site.get_model_admin(model).has_view_or_change_permission(request)
    may_choose = may_choose and has_table(model)
    reference = Reference((), model, key, router.db_for_write(model))
    return {
        "field": field,
        "url": admin_page(site, model, "changelist") if may_choose else "",
        "chosen": load_objects(request, site, [reference] if key and not field.errors else []).get(reference),
    }
