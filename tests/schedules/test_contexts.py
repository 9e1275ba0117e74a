"""A schedule keeps the context of the code that set it, and each tenant has its own names."""

from urllib.parse import quote

import pytest
from django.utils import translation

from django_dhara import Unique, schedules, task
from django_dhara.errors import ScheduleError
from django_dhara.models import Schedule
from django_dhara.testing import fire, run_all
from tests.app.tenancy import current, tasks_with_hook, tenant
from tests.support.api import Api, a_secret

DAILY, ACME = "0 3 * * *", "bill (tenant=acme)"


@pytest.fixture(autouse=True)
def _scoped(db, settings):
    settings.TASKS = tasks_with_hook()


@task(unique=Unique(compare="none"))
def bill():
    return [current.get(), translation.get_language()]


def set_as(name, language="de", call=bill):
    with tenant(name), translation.override(language):
        return schedules.set("bill", DAILY, call.bind())


def an_older_schedule(source="PROGRAM", **options):
    schedule = set_as(None)
    Schedule.objects.update(options=options, source=source)
    return schedule


def results():
    return [each.return_value for each in run_all()]


def names():
    return sorted(Schedule.objects.values_list("name", flat=True))


@pytest.mark.quick
@pytest.mark.parametrize("start", [fire, schedules.run_now])
def test_each_task_has_the_context_of_the_last_set(start):
    stored = [set_as(*each).name for each in [(None, "en-us"), ("acme", "it"), ("acme", "de"), ("a b", "fr")]]
    assert stored[:3] == ["bill", ACME, ACME]
    assert stored[3].startswith("bill (scope ")
    with translation.override("es"):
        for name in dict.fromkeys(stored):
            start(name)
    assert results() == [[None, "en-us"], ["acme", "de"], ["a b", "fr"]]


def test_the_metadata_of_the_call_replaces_that_of_a_hook():
    set_as("acme", call=bill.using(metadata={"tenant": "globex"}))
    fire("bill")
    assert results() == [["globex", "de"]]


@pytest.mark.parametrize("verb", sorted({*schedules.__all__} - {"cron", "every", "get", "set"}))
@pytest.mark.parametrize("owner", ["acme", "globex", None, "older"])
def test_a_tenant_finds_only_its_own_schedule_or_an_older_one(verb, owner):
    an_older_schedule() if owner == "older" else set_as(owner)
    if verb == "resume":
        Schedule.objects.update(paused_at="2020-01-01T00:00Z")
    with tenant("acme"):
        assert bool(getattr(schedules, verb)("bill")) == (owner in ("acme", "older"))


def test_the_first_tenant_adopts_an_older_schedule():
    older = an_older_schedule()
    schedules.pause("bill")
    adopted, other = set_as("acme"), set_as("globex")
    assert (adopted.pk, adopted.next_slot, bool(adopted.paused_at)) == (older.pk, older.next_slot, True)
    assert names() == [ACME, other.name]


def test_a_tenant_does_not_adopt_a_schedule_whose_metadata_names_another():
    older = an_older_schedule(metadata={"tenant": "acme"})
    assert [set_as(name).pk == older.pk for name in ("globex", "acme")] == [False, True]


def test_an_imported_schedule_of_the_admin_is_not_repeated_by_a_tenant():
    an_older_schedule("ADMIN")
    with pytest.raises(ScheduleError, match="--owner program"):
        set_as("acme")
    assert names() == ["bill"]


def test_the_full_name_works_for_its_tenant_and_for_operators():
    schedule = set_as("acme")
    with tenant("acme"):
        assert schedules.set(ACME, DAILY, bill.bind()) == schedules.get(ACME) == schedule
    with tenant("globex"):
        assert not schedules.pause(ACME)
    with pytest.raises(ScheduleError, match="belongs to another tenant"):
        schedules.set(ACME, DAILY, bill.bind())
    assert schedules.pause(ACME)


@pytest.mark.thorough
def test_the_admin_keeps_the_context_of_a_schedule(admin_client):
    form = {"name": "bill", "function": bill.module_path, "cron": DAILY, "overlap": "skip", "missed": 1}
    form |= {"arguments_of": bill.module_path, "jitter": 0, "interval_1": "minutes"}
    with tenant("acme"), translation.override("de"):
        page = admin_client.post("/admin/dhara/schedule/add/", form).url
        assert "name" in admin_client.post("/admin/dhara/schedule/add/", form).context["form"].errors
    assert "&#x27;tenant&#x27;: &#x27;acme&#x27;" in admin_client.get(page).text
    url = page.replace("change", "edit")
    assert admin_client.get(url).context["form"].initial["name"] == "bill"
    with tenant("globex"), translation.override("fr"):
        assert admin_client.post(url, form | {"name": "charge", "revision": 1}).status_code == 302
    fire("charge (tenant=acme)")
    assert results() == [["acme", "de"]]


@pytest.mark.thorough
def test_the_api_uses_the_scope_of_the_request_and_keeps_a_context():
    older, api = an_older_schedule(), Api(a_secret())
    body = {"type": bill.module_path, "payload": {}, "cron": DAILY}
    assert api("PUT", "/schedules/bill", body).json()["name"] == "bill"
    for name in "acme", "globex":
        with tenant(name), translation.override("de"):
            stored = api("PUT", "/schedules/bill", body).json()["name"]
            assert [each["name"] for each in api.get("/schedules").json()["schedules"]] == [stored]
            assert api.get("/schedules/bill").json()["name"] == stored
    assert schedules.get(ACME).pk == older.pk
    assert api("PUT", f"/schedules/{quote(ACME)}", body | {"cron": "0 4 * * *"}).status_code == 200
    with tenant("globex"):
        assert api.post(f"/schedules/{quote(ACME)}/run").status_code == 404
    assert api.post(f"/schedules/{quote(ACME)}/run").status_code < 300
    assert results() == [["acme", "de"]]
