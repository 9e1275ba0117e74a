"""A template tag that renders the nonce for Django's Content-Security-Policy support."""

from __future__ import annotations

from typing import Any

from django import template
from django.utils.html import format_html

try:
    from django.utils.csp import nonce_attr
except ImportError:  # nonce_attr() was added in Django 6.1

    def nonce_attr(context: Any, media: Any = None) -> Any:  # type: ignore[misc]
        if media:
            return media.render()
        nonce = context.get("csp_nonce")  # Django 6.0 has nonces, but no function that renders them
        return "" if nonce is None else format_html('nonce="{}"', nonce)


register = template.Library()


@register.simple_tag(takes_context=True)
def dhara_nonce(context: Any, media: Any = None) -> Any:
    """Render the nonce attribute. If `media` is passed, render its HTML tags with the nonce added to each."""
    return nonce_attr(context, media)
