"""The documentation agrees with the code."""

import argparse
import ast
import importlib
import importlib.util
import re
import sys
import tomllib
from datetime import timedelta
from pathlib import Path
from types import ModuleType, SimpleNamespace

import pytest
from django.core.exceptions import ObjectDoesNotExist
from django.core.management import get_commands, load_command_class
from django.core.management.base import DjangoHelpFormatter
from django.db import transaction
from django.db.models import F

from django_dhara import conf, doctor, results, schedules, task, tasks
from django_dhara.api import routes  # noqa: F401 - the endpoints are listed in the order in which they are imported
from django_dhara.events import topics
from django_dhara.run import execution
from django_dhara.tasks import recurrence, registry
from django_dhara.testing import assert_scheduled, enqueued, fire, run_all
from example_project.shop.models import Order, Product

pytestmark = pytest.mark.oldest

ROOT = Path(__file__).resolve().parents[2]
PAGES = sorted([*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"), *ROOT.glob("tests/**/*.md")])
PAGES += sorted(ROOT.glob("benchmarks/*.md"))


@pytest.fixture(scope="module")
def generate():
    spec = importlib.util.spec_from_file_location("generate", ROOT / "docs/generate.py")
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def test_the_generated_parts_are_up_to_date(generate):
    for page, name, function in generate.PARTS:
        text = (ROOT / "docs" / page).read_text(encoding="utf-8")
        assert generate.with_part(text, name, function()) == text, "run `python docs/generate.py`"


def test_every_option_has_a_description(generate):
    reasons = generate.reasons(conf.Options)
    assert [name for name, reason in reasons.items() if reason] == list(conf.OPTIONS)


def test_a_pasted_snippet_keeps_the_other_settings():
    """Only the pages that set a project up, or replace its backend, assign a whole setting."""
    pattern = re.compile(r'^(DHARA[ :][^|]|TASKS[ :][^|]|TASKS\["default"\] \|?=|\S*\["OPTIONS"\] =)', re.MULTILINE)
    pages = {page.stem for page in (ROOT / "docs").rglob("*.md") if pattern.search(page.read_text(encoding="utf-8"))}
    assert pages == {"settings", "sqlite-and-windows", "django-tasks-db", "wagtail", "shards"}


def test_a_page_that_extends_a_setting_says_how_to_define_it():
    texts = {page.stem: page.read_text(encoding="utf-8") for page in (ROOT / "docs").rglob("*.md")}
    pages = {name for name, text in texts.items() if re.search(r"^(TASKS\[|DHARA \|=)", text, re.MULTILINE)}
    linked = {name for name, text in texts.items() if "settings.md#before-the-first-option" in text}
    assert pages - linked == {"settings", "django-tasks-db"}


def test_every_promise_names_quick_tests_that_show_it():
    page = (ROOT / "docs/guarantees.md").read_text(encoding="utf-8")
    promises = re.findall(r"^\| \d+ \| .*$", page, flags=re.MULTILINE)
    named = [re.findall(r"`(tests/[\w/]+\.py::\w+)`", promise) for promise in promises]
    assert all(named)
    marked = {
        f"{path.relative_to(ROOT)}::{name}"
        for path in ROOT.glob("tests/**/test_*.py")
        for name in re.findall(
            r"^@pytest\.mark\.quick\n(?:[@ )\]].*\n)*def (\w+)", path.read_text("utf-8"), re.MULTILINE
        )
    }
    assert {test for tests in named for test in tests} - marked == set()


def test_every_check_has_a_section():
    page = (ROOT / "docs/reference/checks.md").read_text(encoding="utf-8")
    source = "".join(path.read_text(encoding="utf-8") for path in (ROOT / "django_dhara/checks").glob("*.py"))
    source += (ROOT / "django_dhara/backend.py").read_text(encoding="utf-8")
    source += (ROOT / "django_dhara/mail/checks.py").read_text(encoding="utf-8")
    source += (ROOT / "django_dhara/admin/model_actions/action.py").read_text(encoding="utf-8")
    source += (ROOT / "django_dhara/admin/readonly.py").read_text(encoding="utf-8")
    assert re.findall(r"^### (.*)$", page, flags=re.MULTILINE) == sorted(set(re.findall(r"dhara\.[EW]\d{3}", source)))


def test_every_doctor_check_has_a_section():
    page = (ROOT / "docs/reference/doctor.md").read_text(encoding="utf-8")
    assert re.findall(r"^### (.*)$", page, flags=re.MULTILINE) == [trouble.id for trouble in doctor.troubles()]
    assert re.findall(r"\{\w+.*?\}", page) == []


def test_only_the_guarantees_and_the_pages_for_contributors_name_tests_and_drills():
    names = re.compile(r"\btest_\w+\.py\b|::test_|\b(?:P[AHL]|W\d{1,2})\b")
    pages = {page.name for page in (ROOT / "docs").rglob("*.md") if names.search(page.read_text(encoding="utf-8"))}
    assert pages <= {"guarantees.md", "benchmarks.md", "internals.md"}


def test_the_changelog_knows_the_newest_check_of_each_kind():
    changelog = (ROOT / "CHANGELOG.md").read_text(encoding="utf-8")
    source = "".join(path.read_text(encoding="utf-8") for path in ROOT.glob("django_dhara/checks/*.py"))
    ids = sorted(set(re.findall(r"dhara\.[EW]\d{3}", source)))
    assert f"`{max(id for id in ids if '.E' in id)}`" in changelog
    assert f"`{max(id for id in ids if '.W' in id)}`" in changelog


def test_every_picture_is_shown_and_small():
    shown = {
        name for page in PAGES for name in re.findall(r"\]\((?:\.\./|docs/)?images/([^)]+)\)", page.read_text("utf-8"))
    }
    pictures = [*ROOT.glob("docs/images/*")]
    assert {picture.name for picture in pictures} == shown
    for picture in pictures:
        start = picture.read_bytes()[:26]
        assert start[25] == 3, f"{picture.name} has no palette: see CONTRIBUTING.md"
        assert picture.stat().st_size < 150_000, picture.name


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_links_between_pages_lead_somewhere(page):
    for target in re.findall(r"\]\(([^)#\s]+)(?:#[^)]*)?\)", page.read_text(encoding="utf-8")):
        if "://" not in target and not target.startswith("mailto:"):
            assert (page.parent / target).exists(), target


def anchors(page):
    """Returns the anchors that GitHub generates for the page's headings."""
    text = re.sub(r"^```.*?^```", "", page.read_text(encoding="utf-8"), flags=re.MULTILINE | re.DOTALL)
    found = []
    for heading in re.findall(r"^#+ (.*)$", text, flags=re.MULTILINE):
        words = re.sub(r"\[([^]]*)\]\([^)]*\)", r"\1", heading).strip().lower()
        found.append(re.sub(r"[^\w\- ]", "", words).replace(" ", "-"))
    return {f"{name}-{found[:at].count(name)}" if name in found[:at] else name for at, name in enumerate(found)}


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_links_with_an_anchor_lead_to_a_heading(page):
    for target, anchor in re.findall(r"\]\(([^)#\s]*)#([^)]+)\)", page.read_text(encoding="utf-8")):
        if "://" not in target and (not target or target.endswith(".md")):
            assert anchor in anchors(page.parent / target if target else page), f"{target}#{anchor}"


def parsers(parser):
    yield parser
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for below in action.choices.values():
                yield from parsers(below)


def test_every_command_and_every_flag_of_it_is_in_the_reference():
    page = (ROOT / "docs/reference/commands.md").read_text(encoding="utf-8")
    sections = dict(re.findall(r"^## (dhara_\w+)\n(.*?)(?=^## |\Z)", page, flags=re.MULTILINE | re.DOTALL))
    commands = [name for name, app in get_commands().items() if app == "django_dhara"]
    assert set(sections) == set(commands)
    of_django = {"--help", "-h", *DjangoHelpFormatter.show_last}
    for name in commands:
        parser = load_command_class("django_dhara", name).create_parser("manage.py", name)
        named = [action.option_strings for each in parsers(parser) for action in each._actions]
        flags = {flag for strings in named if not of_django & {*strings} for flag in strings}
        missing = {flag for flag in flags if not re.search(rf"(?<![\w-]){flag}(?![\w-])", sections[name])}
        assert missing == set(), name


def test_a_page_has_one_title():
    for page in PAGES:
        text = re.sub(r"^```.*?^```", "", page.read_text(encoding="utf-8"), flags=re.MULTILINE | re.DOTALL)
        assert len(re.findall(r"^# ", text, flags=re.MULTILINE)) == 1, page


def test_the_map_has_the_order_of_the_import_contract():
    [diagram] = re.findall(r"```text\n(.*?)```", (ROOT / "ARCHITECTURE.md").read_text(encoding="utf-8"), re.DOTALL)
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
    layers = project["tool"]["importlinter"]["contracts"][0]["layers"]
    ranks = {name: rank for rank, layer in enumerate(layers) for name in layer.split(" | ")}
    names = re.findall(r"(\w+)(?:/|\.py)", diagram)
    assert sorted(names) == sorted(ranks)
    assert names == sorted(names, key=ranks.get)


@pytest.mark.parametrize("thing", [results.TaskResult, execution.Context, tasks.Task], ids=lambda thing: thing.__name__)
def test_every_attribute_is_in_the_reference(thing):
    page = (ROOT / "docs/reference/python.md").read_text(encoding="utf-8")
    names = {name for name in dir(thing) if not name.startswith("_")} - {"do_not_call_in_templates"}
    assert {name for name in names if not re.search(rf"`(context\.|await )?{name}\b|### \w+\.{name}\n", page)} == set()


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_examples_in_python_can_be_parsed(page):
    text = page.read_text(encoding="utf-8")
    for example in re.findall(r"^```python\n(.*?)^```", text, flags=re.MULTILINE | re.DOTALL):
        ast.parse(example)


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_commands_that_are_named_exist(page):
    commands = {path.stem for path in ROOT.glob("[a-z]*/**/management/commands/dhara_*.py")}
    assert {"dhara_worker", "dhara_demo"} <= commands
    assert set(re.findall(r"manage\.py (dhara_\w+)", page.read_text(encoding="utf-8"))) <= commands


def test_names_that_examples_import_exist():
    for page in PAGES:
        text = page.read_text(encoding="utf-8")
        for module, names in re.findall(r"^from (django_dhara[\w.]*) import (.+)$", text, flags=re.MULTILINE):
            home = importlib.import_module(module)
            assert [name for name in names.split(", ") if not hasattr(home, name)] == [], page


# ------------------------------------------------------------------------------------------------------- the examples


@pytest.fixture
def run_page(db, monkeypatch):
    """Runs each example on a page in the module named by its first line. Their definitions last only for the test."""
    monkeypatch.setattr(registry, "_tasks", dict(registry._tasks))
    monkeypatch.setattr(registry, "followers", {})
    monkeypatch.setattr(registry, "limited", {})
    monkeypatch.setattr(topics, "_subscribers", {})
    monkeypatch.setattr(topics, "_retained_topics", {})

    def module(name, **content):
        made = sys.modules.get(name) or ModuleType(name)
        monkeypatch.setitem(sys.modules, name, made)
        vars(made).update(content)
        return made

    def run(page, **given):
        for app in ("shop", "mail", "stock"):
            module(app, __path__=[])
        for name, content in given.items():
            module(f"shop.{name}", **content)
        text = (ROOT / "docs" / page).read_text(encoding="utf-8")
        for example in re.findall(r"^```python\n(.*?)^```", text, flags=re.MULTILINE | re.DOTALL):
            path = re.match(r"# (\S+)\.py\n", example)
            exec(example, vars(module(path[1].replace("/", ".") if path else "shop.more")))
        return SimpleNamespace(
            **{name: value for each in ("tasks", "more") for name, value in vars(module(f"shop.{each}")).items()}
        )

    return run


def named(name):
    """Returns a task that appears to be defined in shop.tasks."""

    def function(number):
        if number < 0:
            raise ValueError(number)
        return number

    function.__name__ = function.__qualname__ = name
    function.__module__ = "shop.tasks"
    return task(max_attempts=1)(function)


def test_the_examples_of_schedules_run(run_page):
    page = run_page("topics/schedules.md", tasks={"send_statement": named("send_statement")}, models={"Order": Order})
    assert_scheduled(page.clean_up, recurrence.cron("0 3 * * *", tz="Europe/Berlin"))
    assert schedules.get("shop.tasks.import_products all").payload["args"] == ["all"]
    page.save_customer(SimpleNamespace(pk=7, statement_at="0 6 1 * *", save=lambda: None))
    assert_scheduled(page.send_statement, recurrence.cron("0 6 1 * *"), 7)
    Order.objects.create(product=Product.objects.create(name="Tea", price=4), quantity=1, customer="a@example.com")
    Order.objects.update(placed_at=F("placed_at") - page.SETTLED)  # or it would miss a slot that is about to come
    fire(page.report_sales)
    fire(page.report_sales)
    run_all()
    assert [result.return_value for result in enqueued(page.report_sales)] == [1, 0]


def test_the_example_of_how_to_test_schedules_runs(run_page):
    run_page("topics/schedules.md", tasks={"send_statement": named("send_statement")}, models={"Order": Order})
    tea = Product.objects.create(name="Tea", price=4)
    text = (ROOT / "docs/topics/testing.md").read_text(encoding="utf-8")
    [example] = re.findall(r"^```python\n([^`]*class ReportTests.*?)^```", text, flags=re.MULTILINE | re.DOTALL)
    vars(sys.modules["shop.tasks"])["report_sales"] = vars(sys.modules["shop.more"])["report_sales"]
    made = {"place_order": lambda: Order.objects.create(product=tea, quantity=1, customer="a@example.com")}
    exec(example, made)
    tests = [name for name in vars(made["ReportTests"]) if name.startswith("test_")]
    assert len(tests) == 3
    for name in tests:
        with transaction.atomic():
            getattr(made["ReportTests"](name), name)()
            transaction.set_rollback(True)


def test_every_option_of_a_schedule_is_on_its_page():
    page = (ROOT / "docs/topics/schedules.md").read_text(encoding="utf-8")
    [table] = re.findall(r"^\| option \|.*\n((?:\|.*\n)+)", page, flags=re.MULTILINE)
    names = {name for row in table.splitlines() for name in re.findall(r"`(\w+)`", row.split("|")[1])}
    assert names == {"tz", *recurrence.Options.__annotations__}


def test_the_examples_of_events_run(run_page, monkeypatch, capsys):
    monkeypatch.setattr(
        "django_dhara.events.replay", lambda topic, subscriber, since: print("replayed", topic.name, since.days)
    )
    page = run_page("topics/events.md", tasks={"charge_card": named("charge_card")})
    sys.modules["shop.orders"].place(SimpleNamespace(pk=7, save=lambda: None))
    failed = page.charge_card.enqueue(-1)
    run_all(raise_errors=False)
    assert sorted(result.task.name for result in enqueued()) == [
        "charge_card",
        "reserve",
        "send_receipt",
        "tell_support",
    ]
    assert capsys.readouterr().out == f"replayed order.placed 7\n{failed.id} [-1] builtins.ValueError\n"


def test_the_examples_of_limits_run(run_page):
    answers = [SimpleNamespace(status_code=code, headers={"Retry-After": "30"}) for code in (200, 429, 200)]
    page = run_page("topics/limits.md", crm={"push": lambda contact_id: answers.pop()})
    assert page.sync.limits[2].name == "shop.tasks.sync@60s:account_id"
    push = page.push_contact.enqueue(1)
    page.push_all.enqueue([2]), page.sync.enqueue(1, 2), page.render_invoice.enqueue(1)
    assert [result.state for result in run_all()] == ["COMPLETED"] * 3
    assert push.waits_for().endswith("(Their maintenance)")
    page.limits.resume("crm")
    assert [result.state for result in run_all()] == ["HELD"], "the answer 429 has throttled the limit"
    assert ([result.state for result in run_all(at=timedelta(seconds=31))], answers) == (["COMPLETED"], [])


def test_the_examples_of_flows_run(run_page):
    names = ("charge_card", "print_label", "ship", "track", "tell_support", "close_import", "import_row")
    page = run_page("topics/flows.md", tasks={name: named(name) for name in names}, feed={"page": {1: [5, 6]}.get})
    last = [page.fulfil(1), page.import_file(2, [1, -1]), page.reship(3), page.tracked, page.import_page.enqueue(1)]
    run_all(raise_errors=False)
    assert [result.wait() for result in last] == [1, 2, 3, 7, None]
    assert [result.flow.counts()["COMPLETED"] for result in last] == [3, 2, 2, 2, 4]


@pytest.mark.parametrize("guide", ["django-q2", "django-tasks-db", "huey", "procrastinate", "rq", "wagtail"])
def test_a_guide_for_moving_starts_with_one_task_at_a_time_and_one_attempt(guide):
    text = (ROOT / f"docs/moving/{guide}.md").read_text(encoding="utf-8")
    names = {"TASKS": {"default": {"OPTIONS": {}}}, "INSTALLED_APPS": []}
    exec(re.findall(r"```python\n(.*?)```", text, flags=re.DOTALL)[0], names)
    options = names["TASKS"]["default"]["OPTIONS"]
    assert not [*conf.find_problems("default", options)]
    assert (options.get("PROCESSES") or options["CONCURRENCY"], options["MAX_ATTEMPTS"]) == (1, 1)
    assert guide in ("django-q2", "huey", "wagtail") or options["ASYNC_CONCURRENCY"] == 1  # these have no async tasks
    assert "index.md#what-to-turn-on" in text


def test_the_hook_for_wagtail_lets_only_its_tasks_skip_a_deleted_row(run_page, settings, monkeypatch):
    monkeypatch.setattr("django_dhara.command", lambda name, schedule: None)  # Wagtail is not installed
    page = run_page("moving/wagtail.md", more={"INSTALLED_APPS": []})
    settings.TASKS = {"default": page.TASKS["default"] | {"OPTIONS": {"HOOKS": ["shop.more.SkipDeleted"]}}}
    for name in "wagtail.index", "shop.index":

        def index():
            raise ObjectDoesNotExist

        index.__qualname__ = index.__name__ = name.replace(".", "_")
        task(name=name, max_attempts=1)(index).enqueue()
    assert {each.task.module_path: each.state for each in run_all(raise_errors=False)} == {
        "wagtail.index": "COMPLETED",
        "shop.index": "DEAD",
    }


def test_the_production_page_fits_on_two_screens():
    assert len((ROOT / "docs/howto/production.md").read_text(encoding="utf-8").splitlines()) <= 70


def test_the_rest_of_the_manual_has_at_most_68000_written_words():
    pages = (page.read_text(encoding="utf-8") for page in ROOT.glob("docs/**/*.md") if page.name != "production.md")
    written = (re.sub(r"<!-- begin .*?<!-- end .*?-->", "", page, flags=re.DOTALL) for page in pages)
    assert sum(len(page.split()) for page in written) <= 68_000
