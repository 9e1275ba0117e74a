"""Every tag of ours that loads a script or a style has the nonce of Django's Content-Security-Policy."""

import re
from copy import deepcopy
from pathlib import Path

import django
import pytest

import django_dhara
from tests.support.admin import a_client
from tests.support.rows import a_task
from tests.support.worker_rows import worker_row

pytestmark = [pytest.mark.thorough, pytest.mark.versions]

TEMPLATES = sorted((Path(django_dhara.__file__).parent / "templates").rglob("*.html"))


@pytest.mark.parametrize("template", TEMPLATES, ids=lambda path: path.name)
def test_every_script_and_style_tag_in_templates_has_the_nonce_tag(template):
    text = template.read_text()
    assert "{{ media }}" not in text
    for tag in re.findall(r"<(?:script|style|link)\b.*?(?=<)", text):
        assert "{% dhara_nonce %}" in tag


@pytest.mark.skipif(django.VERSION < (6, 1), reason="needs Django 6.1 or later")
@pytest.mark.parametrize(
    "page",
    [
        "",
        "task/",
        "task/dead/",
        "task/{task}/change/",
        "worker/",
        "queue/",
        "token/add/",
        "schedule/",
        "schedule/add/",
        "event/",
        "limit/",
        "limit/pause/",
    ],
)
def test_every_script_and_style_tag_in_pages_has_the_nonce(db, settings, page):
    templates = deepcopy(settings.TEMPLATES)
    templates[0]["OPTIONS"]["context_processors"].append("django.template.context_processors.csp")
    settings.TEMPLATES = templates
    settings.MIDDLEWARE = [*settings.MIDDLEWARE, "django.middleware.csp.ContentSecurityPolicyMiddleware"]
    settings.SECURE_CSP = {"script-src": ["<CSP_NONCE_SENTINEL>"], "style-src": ["<CSP_NONCE_SENTINEL>"]}
    worker_row()
    response = a_client(superuser=True).get("/admin/dhara/" + page.format(task=a_task().pk))
    assert response.status_code == 200
    [nonce] = set(re.findall("'nonce-([^']+)'", response["Content-Security-Policy"]))
    tags = re.findall(r"<(?:script|style|link)\b[^>]*>", response.content.decode())
    assert len(tags) > 5
    assert [tag for tag in tags if f'nonce="{nonce}"' not in tag and "application/json" not in tag] == []
