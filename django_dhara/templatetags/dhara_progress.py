"""The template tag that shows the progress of a task or a batch to a site's users."""

from __future__ import annotations

from typing import Any

from django import template

from django_dhara.progress import links, views

register = template.Library()


@register.inclusion_tag("dhara/progress.html", takes_context=True)
def task_progress(context: Any, result: Any, *, htmx: bool = False, **options: Any) -> dict[str, Any]:
    """Render a progress bar that updates itself. It takes the arguments of `progress_url()`.

    Args:
        htmx: let the page's htmx do the polling, and load no script.
    """
    grant, report = links.make_grant(result, **options)
    request = getattr(context, "request", None)
    if report.finished and request and _is_current_page(request, grant.success_url):
        grant = grant._replace(success_url="")  # the page would reload forever
    own_context = views.template_context(report, links.public_url(grant), grant.success_url)
    return {**own_context, "htmx": htmx, "csp_nonce": context.get("csp_nonce")}


def _is_current_page(request: Any, url: str) -> bool:
    return bool(request.build_absolute_uri(url).partition("#")[0] == request.build_absolute_uri())
