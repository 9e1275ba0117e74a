"""The snapshots in the mixed profile's audit."""

from dataclasses import replace

import pytest

from tests.chaos.mixed.audit import Stamp

pytestmark = pytest.mark.oldest


@pytest.mark.parametrize(("xid", "is_seen"), [(9, True), (10, False), (11, True), (12, False), (14, False)])
def test_a_statement_sees_the_transactions_that_had_committed_when_it_began(xid, is_seen):
    statement = Stamp(2, 0.0, 0.0, 0.0, xid=20, snapshot="10:14:10,12")
    assert statement.saw(replace(statement, n=1, xid=xid)) == is_seen
