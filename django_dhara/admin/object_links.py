"""Links from an object in the project's own admin to its tasks."""

from __future__ import annotations

from django.contrib import admin
from django.db.models import Model
from django.utils.html import format_html
from django.utils.safestring import SafeString
from django.utils.translation import gettext_lazy as _

from django_dhara.encoding.objects import object_name
from django_dhara.encoding.typed import plain_key


@admin.display(description=_("Tasks"))
def tasks_link(instance: Model) -> SafeString | str:
    """Link to the tasks that have this instance as an argument. Use it in `list_display` or `readonly_fields`."""
    from django_dhara.admin import databases, links
    from django_dhara.search.language import Term, Value

    meta, state = instance._meta, instance._state  # noqa: SLF001
    name = object_name(type(instance), plain_key(instance, meta.pk))
    query = {"q": str(Term("object", (Value.of(name),)))}
    if state.db in databases.database_aliases():
        query |= databases.query_params(str(state.db))
    url = "" if state.adding else links.with_query(links.admin_url(None, "task_changelist"), query)
    return format_html('<a href="{}">{}</a>', url, _("Show tasks")) if url else "-"
