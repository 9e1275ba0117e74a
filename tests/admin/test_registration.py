"""Until a page is used, the admin site has stand-ins. They must not differ from the real classes."""

import pytest
from django.contrib import admin
from django.urls import include, path

import django_dhara.admin
from django_dhara.admin.registration import PAGES, StandIn
from django_dhara.models import Task
from tests.support.new_site import errors_after_start
from tests.support.rows import a_task

pytestmark = [pytest.mark.thorough, pytest.mark.versions]

PRELUDE = """
from django.conf import settings
from django.contrib import admin
from django_dhara.models import Task
settings.ALLOWED_HOSTS = ['localhost']
registered = admin.site.get_model_admin(Task)
assert "django_dhara.admin.readonly" not in sys.modules
"""
USES = {
    "an attribute": "assert registered.change_form_template == 'admin/dhara/task/page.html'",
    "an own attribute": "registered.list_per_page = 7; assert registered.may_run and registered.list_per_page == 7",
    "isinstance": "from django_dhara.admin import TaskAdmin; assert isinstance(registered, TaskAdmin)",
    "a patch": "from django_dhara.admin import TaskAdmin; TaskAdmin.may_run = 7; assert registered.may_run == 7",
    "a wrapped method": "cls = type(registered); old = cls.has_delete_permission\n"
    "cls.has_delete_permission = lambda *a: old(*a); assert not registered.has_delete_permission(None)",
    "a mixin": "class Mixin: extra = 7\ntype(registered).__bases__ = (Mixin, *type(registered).__bases__)\n"
    "assert registered.may_run and registered.extra == 7",
    "a wrong option": "registered.list_display = ('nope',); assert registered.check()",
    "a wrong option of the class": "type(registered).list_display = ('nope',); assert registered.check()",
    "further routes": "from django.urls import path; old = admin.ModelAdmin.get_urls\n"
    "admin.ModelAdmin.get_urls = lambda self: [path('x/', print, name='x'), *old(self)]\n"
    "assert 'x' in [each.name for each in registered.urls]",
    "the views of a site": "admin.AdminSite.admin_view = lambda self, view: setattr(v := lambda: 0, 'own', 7) or v\n"
    "assert registered.urls[0].callback.own == 7",
    "a subclass": "class Themed(registered.__class__): pass\nassert Themed.may_run",
    "another site": "site = admin.AdminSite('x'); site.register(Task, type(registered))\n"
    "assert len(site._registry) == 3",
    "a replacement": "from django_dhara.admin import TaskAdmin; admin.site.unregister(Task)\n"
    "admin.site.register(Task, TaskAdmin)",
    "an unregistered model": "admin.site.unregister(Task); import django_dhara.admin.task_page.task_admin\n"
    "assert not admin.site.is_registered(Task)",
    "a request": "from django.test import Client\n"
    "response = Client(SERVER_NAME='localhost').get('/admin/dhara/task/dead/')\n"
    "assert response.url == '/admin/login/?next=/admin/dhara/task/dead/'",
}


def real_admin(model):
    getattr(django_dhara.admin, PAGES[model].class_name)
    return admin.site.get_model_admin(model)


def describe(pattern):
    ignored = {"__wrapped__", "model_admin", "view_class", "view_initkwargs"}
    return (
        pattern.name,
        str(pattern.pattern),
        repr({k: v for k, v in vars(pattern.callback).items() if k not in ignored}),
    )


def test_a_stand_in_has_the_routes_of_the_real_class_and_their_attributes():
    for model in PAGES:
        model_admin = real_admin(model)
        assert {*map(describe, StandIn.urls.fget(model_admin))} == {*map(describe, model_admin.urls)}, model
        assert model_admin.check() == []


def test_the_routes_of_a_stand_in_lead_to_the_real_views(admin_client, settings):
    routes = path("dhara/task/", include(StandIn.urls.fget(real_admin(Task))))
    urlpatterns = [path("admin/", ([routes, *admin.site.get_urls()], "admin", "admin"))]
    settings.ROOT_URLCONF = type("URLconf", (), {"urlpatterns": urlpatterns})
    task = a_task()
    response = admin_client.post(f"/admin/dhara/task/{task.pk}/cancel/", {"confirmed": "yes"}, follow=True)
    assert response.resolver_match.func.__module__ == StandIn.__module__
    assert Task.objects.get().state == "CANCELED"


def test_a_stand_in_becomes_the_real_class_when_it_is_used():
    errors = errors_after_start(PRELUDE + code for code in USES.values())
    failed = [f"{use}: {error}" for use, error in zip(USES, errors, strict=True) if error]
    assert not failed, "\n".join(failed)


@pytest.mark.parametrize("model", PAGES)
def test_a_check_names_the_overrides_that_the_pages_ignore(model):
    def warnings(**attributes):
        cls = type("ShopAdmin", (getattr(django_dhara.admin, PAGES[model].class_name),), attributes)
        cls.__module__ = "shop.admin"
        return [f"{message.id} {message.msg}" for message in cls(model, admin.AdminSite("shop")).check()]

    assert warnings(may_run=print) == []
    [warning] = warnings(get_queryset=print, has_delete_permission=print, actions=None)
    assert warning.startswith("dhara.W025")
    assert warning.endswith(f"get_queryset, has_delete_permission{', actions' * (model is Task)}.")
