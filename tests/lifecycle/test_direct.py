"""Statements without a cursor behave like any other statement on Django's connection."""

import pytest
from django.db import DataError, OperationalError, connection, transaction
from django.test.utils import CaptureQueriesContext

from django_dhara.database import direct, sql

pytestmark = pytest.mark.django_db(transaction=True)

ECHO = direct.DirectStatement("SELECT %(text)s::text, (%(nothing)s::int IS NULL)::text")
VALUES = {"text": "'; ü %s $1", "nothing": None}
ROWS = [("'; ü %s $1", "true")]


@pytest.fixture(autouse=True)
def _connected():
    connection.ensure_connection()


def test_returns_the_same_rows_as_a_cursor():
    assert direct.run(connection, ECHO, VALUES) == sql.run(connection, str(ECHO), VALUES) == ROWS


def test_the_first_statement_of_a_transaction_begins_it():
    with transaction.atomic():
        assert direct.run(connection, ECHO, VALUES) is None
        assert sql.run(connection, ECHO, VALUES) == ROWS
        assert direct.run(connection, ECHO, VALUES) == ROWS


def test_a_transaction_that_will_be_rolled_back_rejects_it():
    with transaction.atomic():
        sql.run(connection, "SELECT 1", {})
        transaction.set_rollback(True)
        with pytest.raises(transaction.TransactionManagementError):
            sql.run(connection, ECHO, VALUES)


def test_the_query_log_and_execute_wrappers_see_it():
    with CaptureQueriesContext(connection) as queries:
        sql.run(connection, ECHO, VALUES)
    seen = []
    with connection.execute_wrapper(lambda execute, *args: seen.append(args[0]) or execute(*args)):
        sql.run(connection, ECHO, VALUES)
    assert (len(queries), seen) == (1, [ECHO])


def test_errors_are_those_of_django():
    with pytest.raises(DataError):
        direct.run(connection, ECHO, {"text": "", "nothing": "no number"})
    with pytest.raises(OperationalError):
        direct.run(connection, "SELECT pg_terminate_backend(pg_backend_pid())::text", {})
    connection.close()
