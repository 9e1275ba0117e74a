"""The URL of a task's progress: `path("progress/", include("django_dhara.progress.urls"))`."""

from __future__ import annotations

from django.http import HttpRequest, HttpResponse
from django.urls import path
from django.views.decorators.http import require_safe

from django_dhara.database.views import login_not_required, non_atomic_view
from django_dhara.progress.views import serve

app_name = "dhara_progress"


@require_safe
@login_not_required
@non_atomic_view
def progress(request: HttpRequest, token: str) -> HttpResponse:
    """Show the progress of a task to anyone who has its token."""
    return serve(request, token)


urlpatterns = [path("<str:token>/", progress, name="progress")]
