"""The changes that an operator can accept, as data and in messages."""

import json

import pytest

from django_dhara.steps.changes import MISSED, SKIPPED, Changes, Difference, read_changes

NAMES = ["card", "it's", "'a', \"b\" and others.", "back\\", "{}"]
CASES = [
    Changes(),
    Changes.to_show(NAMES, is_unsure=True),
    Changes.to_show([*map(str, range(11))]),
    Changes.to_show([], [(str(number), Difference.OLD_TIME) for number in range(11)]),
    *(Changes.to_show(["card"], [(name, difference) for name in NAMES]) for difference in Difference),
]


@pytest.mark.parametrize("changes", CASES)
def test_changes_survive_as_json_and_as_a_message(changes):
    assert Changes.from_json(json.loads(json.dumps(changes.as_json()))) == changes
    assert read_changes(changes.describe(MISSED)) == read_changes(changes.describe(SKIPPED)) == changes


def test_accepted_changes_add_up():
    accepted = Changes.to_show(["a"]) | Changes.to_show(["b"], [("c", Difference.QUERY)])
    assert (accepted.not_missed(["a", "b", "c", ""]), accepted.differences) == ({"c"}, (("c", Difference.QUERY),))
    assert (accepted | Changes(has_more_missed=True)).not_missed(["c"]) == set()
