"""A task runs in the language and the time zone of its caller. `test_origins.py` tries every origin."""

from datetime import UTC, datetime, tzinfo
from unittest import mock

import pytest
from django.urls import reverse
from django.utils import formats, timezone, translation

from django_dhara import Call, Unique, cancel, enqueue_many, on, schedules, task
from django_dhara.enqueue import general
from django_dhara.errors import PayloadError
from django_dhara.models import Task
from django_dhara.tasks import registry
from django_dhara.testing import run_all
from tests.moving.shop import needs

pytestmark = pytest.mark.django_db


@task
def show(number=0):
    moment = timezone.localtime(datetime(2030, 1, 31, 20, tzinfo=UTC))
    return [translation.get_language(), timezone.get_current_timezone_name(), formats.date_format(moment, "l j F H:i")]


@task
async def ashow():
    return show.func()


@task
def follow(result):
    return show.func()


def results():
    return [each.return_value for each in run_all()]


@pytest.mark.quick
@pytest.mark.parametrize("function", [show, ashow], ids=["sync", "async"])
@pytest.mark.parametrize(
    ("language", "zone"), [("de", "Pacific/Auckland"), (None, timezone.get_fixed_timezone(-210)), ("en-us", UTC)]
)
def test_a_task_computes_what_the_direct_call_would(settings, function, language, zone):
    settings.TIME_ZONE = "Europe/Berlin"
    with translation.override(language), timezone.override(zone):
        function.enqueue()
        expected = show.func()
    assert results() == [expected]


@pytest.mark.peers
@needs("pytz")
@pytest.mark.parametrize("name", ["Pacific/Auckland", "UTC", None])
def test_a_zone_from_pytz_is_kept(name):
    import pytz

    with timezone.override(pytz.timezone(name) if name else pytz.FixedOffset(330)):
        show.enqueue()
        expected = show.func()
    assert [result[2] for result in results()] == [expected[2]]


class Nameless(tzinfo):
    def utcoffset(self, moment):
        return None


class Unknown(Nameless):
    zone = "Mars/Olympus"


@pytest.mark.parametrize(("zone", "remedy"), [(Nameless(), "a name or a ZoneInfo"), (Unknown(), "Install tzdata")])
def test_a_zone_that_a_worker_could_not_restore_is_refused(zone, remedy):
    with timezone.override(zone), pytest.raises(PayloadError, match=remedy):
        show.enqueue()


def test_only_what_differs_from_the_site_is_stored(settings):
    with translation.override(settings.LANGUAGE_CODE), timezone.override(settings.TIME_ZONE):
        show.enqueue()
        with translation.override("de"):
            show.enqueue()
    stored = Task.objects.order_by("id").values_list("metadata", flat=True)
    assert list(stored) == [None, {"dhara.locale": {"language": "de"}}]


def test_a_locale_keeps_the_fast_paths():
    with translation.override("de"), mock.patch.object(general, "insert", side_effect=AssertionError):
        show.enqueue(0)
        enqueue_many([show.bind(1), show.bind(2)])
    assert [result[0] for result in results()] == ["de"] * 3


@pytest.mark.parametrize("option", [{"idempotency_key": "may"}, {"unique": Unique(compare="none")}])
def test_a_locale_is_not_part_of_a_key(option):
    first = show.using(**option).enqueue()
    with translation.override("de"):
        assert show.using(**option).enqueue().id == first.id


def test_a_follower_has_the_locale_of_its_task_whoever_ends_that(monkeypatch):
    monkeypatch.setattr(registry, "followers", {})
    on(show)(follow)
    with translation.override("de"):
        result = show.enqueue()
    with translation.override("fr"):
        cancel(result)
    assert [result[0] for result in results()] == ["de"]


@pytest.mark.thorough
@pytest.mark.parametrize("language", ["de", "en-us"])
def test_an_edited_task_does_not_get_the_locale_of_the_operator(admin_client, language):
    with translation.override(language):
        cancel(original := show.enqueue())
    url = reverse("admin:dhara_task_edit", args=[original.id])
    with translation.override("fr"):
        assert admin_client.post(url, admin_client.get(url).context["form"].initial).status_code == 302
    assert [result[0] for result in results()] == [language]


@pytest.mark.parametrize(("hooks", "expected"), [([], "de"), (["django_dhara.hooks.Locale"], "fr")])
def test_only_the_hook_locale_reads_the_entries_language_and_time_zone(settings, hooks, expected):
    settings.TASKS = {"default": settings.TASKS["default"] | {"OPTIONS": {"HOOKS": hooks}}}
    with translation.override("de"):
        show.using(metadata={"language": "fr", "time_zone": None}).enqueue()
    assert [result[0] for result in results()] == [expected]


def test_a_call_keeps_the_locale_in_which_it_was_bound():
    calls = []
    for language in "fr", "en-us", "fr":
        with translation.override(language):
            calls.append(show.bind())
    with translation.override("de"):
        enqueue_many([*calls, Call(show)])
    assert [each[0] for each in results()] == ["fr", "en-us", "fr", "de"]


def test_a_schedule_that_a_migration_sets_is_translated(commits):
    with translation.override(None):
        schedules.set("digest", "0 3 1 1 *", show.bind())
    schedules.run_now("digest")
    assert results()[0][0] == "en-us"


@task
async def complain():
    return translation.gettext_lazy("Yes")


def test_lazy_text_in_the_result_of_a_coroutine_has_its_language():
    with translation.override("de"):
        complain.enqueue()
    assert results() == ["Ja"]
