"""Which host a process tries first, and which of its connections it gives up after a failover."""

import os
from contextlib import closing

import psycopg
import pytest

from django_dhara.database import failover
from django_dhara.database.session import Disconnected, Session
from tests.support.doctor import an_alias

pytestmark = pytest.mark.thorough

OLD, NEW = (failover.Primary(name, (name, 5432), f"start of {name}") for name in ("old", "new"))


@pytest.fixture(autouse=True)
def _new_process(monkeypatch):
    for name in ("primaries", "_ranks", "_sockets"):
        monkeypatch.setattr(failover, name, {})


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ({"host": "a,b,c"}, {"host": "c,b,a"}),
        ({"host": "a,b,c", "port": 5432}, {"host": "c,b,a", "port": 5432}),
        ({"hostaddr": "a,b,c", "port": ",6432,"}, {"hostaddr": "c,b,a", "port": ",6432,"}),
        (
            {"host": "a,a,c", "hostaddr": "1,2,3", "port": "5432,1,5432"},
            {"host": "c,a,a", "hostaddr": "3,2,1", "port": "5432,1,5432"},
        ),
        ({"host": "a,c", "port": "1,2"}, {"host": "a,c", "port": "1,2"}),
        ({"host": "a,c", "port": "5432,5432,x"}, {"host": "c,a", "port": "5432,5432,x"}),
        ({"service": "shop"}, {"service": "shop"}),
    ],
)
def test_the_primary_is_tried_first_and_a_silent_host_last(given, expected):
    failover.try_last("a", 5432)
    failover.try_first("c", 5432)
    assert failover.sort_hosts(given) == expected


def test_a_session_leaves_a_host_that_accepts_connections_but_does_not_answer(database, proxy):
    where = database.parameters
    hosts = {"HOST": f"127.0.0.1,{where['host']}", "PORT": f"{proxy.port},{where['port']}", "NAME": where["dbname"]}
    with (
        an_alias("two", **hosts, USER=where["user"], ENGINE="django.db.backends.postgresql", OPTIONS={}),
        closing(Session("two", "dhara test", deadline_seconds=15)) as session,
    ):
        session.open()
        assert session.identify_server().address == ("127.0.0.1", proxy.port)
        proxy.freeze()
        session.deadline_seconds = 0.05
        with pytest.raises(Disconnected, match="no response"):
            session.execute("SELECT 1")
        proxy.thaw()
        session.deadline_seconds = 15
        session.open()
        assert session.identify_server().host == where["host"]


@pytest.fixture
def watched(database):
    with psycopg.connect(**database.parameters, autocommit=True) as connection:
        failover.watch("default", connection)
        failover.follow("default", OLD)
        yield connection


def test_a_connection_to_a_former_primary_is_shut_down(watched):
    assert failover.follow("default", NEW)
    with pytest.raises(psycopg.OperationalError):
        watched.execute("SELECT 1")


def test_a_connection_to_the_new_primary_is_kept(watched):
    assert failover.follow("default", NEW._replace(address=failover.address_of(watched)))
    assert watched.execute("SELECT 1").fetchone() == (1,)


def test_a_failover_of_another_database_keeps_a_connection(watched):
    failover.follow("other", OLD)
    assert failover.follow("other", NEW)
    assert watched.execute("SELECT 1").fetchone() == (1,)


@pytest.mark.parametrize("same", ["address", "started_at"])
def test_a_restart_or_another_address_of_the_same_server_is_no_failover(watched, same):
    assert not failover.follow("default", NEW._replace(**{same: getattr(OLD, same)}))
    assert watched.execute("SELECT 1").fetchone() == (1,)


def test_a_socket_that_has_taken_the_descriptor_of_a_watched_one_is_kept(watched, database):
    os.dup2(database.connection.fileno(), descriptor := watched.fileno())
    try:
        assert failover.follow("default", NEW)
        assert database.value("SELECT 1") == 1
    finally:  # otherwise closing `watched` would end the other session
        with open(os.devnull, "rb") as nothing:  # noqa: PTH123
            os.dup2(nothing.fileno(), descriptor)
