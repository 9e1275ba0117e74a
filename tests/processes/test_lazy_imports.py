"""Python 3.15 can put off an import until its name is used. A new worker has not used any names yet."""

import sys
from textwrap import dedent

import pytest

from example_project.localdb.place import PROJECT
from tests.support.polling import until

pytestmark = [
    pytest.mark.thorough,
    pytest.mark.versions,
    pytest.mark.skipif(sys.version_info < (3, 15), reason="needs Python 3.15 or later"),
]

FILES = {
    "lazy_settings": "from tests.settings import *\nINSTALLED_APPS += ['market']",
    "bank/__init__": "lazy from bank.errors import Declined",
    "bank/errors": "class Declined(Exception): pass",
    "billing": "lazy from bank import Declined as Refused",
    "orders": """
        from dataclasses import dataclass
        lazy from decimal import Decimal

        @dataclass
        class Order:
            total: "Decimal"
    """,
    "market/__init__": "",
    "market/payments": """
        def charge():
            from bank import Declined
            raise Declined("no funds")
    """,
    "market/reasons": """
        lazy from bank import Declined

        def is_declined(error):
            return isinstance(error, Declined)
    """,
}
PAY = """
from django_dhara import task
from market.payments import charge
{imports}

@task(takes_context=True, max_attempts=1)
def pay(context):
    try:
        context.step("charge", charge)
    except {caught} as error:
        assert {condition}
        with context.fallback():
            context.step("refund", int)
    context.sleep("pause", 3600)
    return "refunded"
"""


def pay(imports, caught, condition="True"):
    return PAY.format(imports=imports, caught=caught, condition=condition)


@pytest.fixture
def write(tmp_path):
    def write(files):
        for name, source in (FILES | files).items():
            (path := tmp_path / f"{name}.py").parent.mkdir(parents=True, exist_ok=True)
            path.write_text(dedent(source))
        return {"DJANGO_SETTINGS_MODULE": "lazy_settings", "PYTHONPATH": f"{tmp_path}:{PROJECT}", "prefix": ["env"]}

    return write


@pytest.mark.parametrize(
    "source",
    [
        pay("lazy from bank import Declined", "Declined"),
        pay("lazy from billing import Refused", "Refused"),
        pay("lazy import billing", "billing.Refused"),
        pay("lazy import bank.errors", "bank.errors.Declined"),
        pay("from market.reasons import is_declined", "Exception", "is_declined(error)"),
        pay("lazy import billing", "billing.Refused")
        .replace("def ", "async def ")
        .replace("context.s", "await context.as"),
    ],
    ids=["class", "alias", "module", "submodule", "in another function", "async"],
)
def test_a_new_worker_replays_an_error_of_a_lazily_imported_class(crew, database, write, source):
    env = write({"market/tasks": source})
    task = database.add("", function="market.tasks.pay", max_attempts=1)
    assert crew.run("dhara_worker", "--burst", **env).ends() == 0
    assert database.task(task)["snoozed"] == 1
    skip = f"from django_dhara import skip_sleep; skip_sleep('{task}', 'pause')"
    assert crew.run("shell", "-c", skip, **env).ends() == 0
    assert crew.run("dhara_worker", "--burst", **env).ends() == 0
    assert (database.states(task), database.task(task)["result"]) == (["COMPLETED"], "refunded")


def test_a_step_is_retried_if_a_handler_for_a_lazily_imported_class_will_not_catch_its_error(crew, database, write):
    source = """
        from django_dhara import task
        lazy from bank import Declined

        @task(takes_context=True)
        def pay(context):
            try:
                try:
                    context.step("charge", lambda: int("no answer"))
                finally:
                    context.step("release", int)
            except Declined:
                pass
    """
    task = database.add("", function="market.tasks.pay")
    crew.start(**write({"market/tasks": source}))
    until(lambda: database.task(task)["failures"])
    assert database.rows("SELECT name FROM dhara_step WHERE name = 'release'") == []


@pytest.mark.parametrize("flags", [(), ("--processes", "1")], ids=["threads", "processes"])
def test_a_worker_runs_with_all_imports_lazy(crew, database, write, flags):
    source = """
        from django.contrib.auth.models import User
        from django_dhara import every, on, task
        from orders import Order

        @task
        def total(order: Order) -> "Order":
            return Order(order.total + User.objects.filter(date_joined__year=2000).count())

        @task(takes_context=True, schedule=every(1))
        def start(context):
            from decimal import Decimal
            return repr(context.run("total", total.bind(Order(Decimal("1.5")))))

        @on(total, "succeeded")
        async def report(result):
            return await User.objects.acount()
    """
    env = write({"market/tasks/__init__": "from . import sales", "market/tasks/sales": source})
    worker = crew.start(*flags, **env, PYTHON_LAZY_IMPORTS="all")
    completed = "SELECT result FROM dhara_task WHERE state = 'COMPLETED' AND function = 'market.tasks.sales.' || %s"
    until(lambda: (database.rows(completed, "start") and database.rows(completed, "report")) or "Error" in worker.log)
    assert database.rows(completed, "start")[0] == ("Order(total=Decimal('1.5'))",)
    assert worker.stop() == 0
    assert "ERROR" not in worker.log
    assert "WARNING" not in worker.log
