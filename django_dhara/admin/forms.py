"""Collects the errors of a page's forms."""

from __future__ import annotations

from typing import Any

from django import forms


def list_errors(*parts: forms.Form | None) -> list[tuple[forms.BoundField | None, Any]]:
    """Return all errors for the summary at the top of `form.html`, each with its field if that is visible."""
    errors: list[tuple[forms.BoundField | None, Any]] = []
    for form in (form for form in parts if form is not None):
        errors += [(None, error) for error in form.non_field_errors()]
        errors += [(None if field.is_hidden else field, error) for field in form for error in field.errors]
    return errors
