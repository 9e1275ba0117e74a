"""When a problem is announced, and when its end is."""

import json
from datetime import UTC, datetime, timedelta

from hypothesis import given
from hypothesis import strategies as st

from django_dhara.alerts.incidents import Incident, Tracker

START = datetime(2030, 1, 1, tzinfo=UTC)
NOTHING = {"suspected": [], "announced": [], "told": {}}


def messages(*checks):
    """Make a check every 15 s. Each lists its problems as letters, with "?" if it is incomplete."""
    state, sent = {}, {}
    for number, letters in enumerate(checks):
        now = START + timedelta(seconds=15 * number)
        tracker = Tracker(json.loads(json.dumps(state)), now, after=30, clear=60)
        problems = [Incident(key=key, kind="behind", level="critical", sentence=key, began_at=now) for key in letters]
        tracker.see([each for each in problems if each.key != "?"], lambda known, letters=letters: "?" in letters)
        changes = [f"+{each.key}" for each in tracker.take_began()] + [f"-{each.key}" for each in tracker.take_ended()]
        state = tracker.state
        if changes:
            sent[15 * number] = "".join(changes)
    return sent, state


def test_a_lasting_problem_is_announced_once_and_its_end_too():
    assert messages(*["a"] * 10, *[""] * 10) == ({30: "+a", 210: "-a"}, NOTHING)


def test_a_brief_problem_is_forgotten():
    assert messages("a", "a", *[""] * 5, "a", *[""] * 5) == ({}, NOTHING)


def test_a_problem_that_comes_and_goes_is_one_incident():
    assert messages(*["a", "", "", ""] * 10, "", "")[0] == {60: "+a", 615: "-a"}


def test_a_problem_that_returns_after_its_end_is_a_new_incident():
    assert list(messages(*[*"aaa", *[""] * 5] * 2)[0].values()) == ["+a", "-a", "+a", "-a"]


def test_problems_that_begin_or_end_soon_after_each_other_share_a_message():
    sent, _ = messages("a", "ab", "abc", "abcd", "abcd", "abcd", "bcd", "cd", "d", *[""] * 8)
    assert sent == {75: "+a+b+c+d", 195: "-a-b-c-d"}


def test_a_storm_that_goes_on_does_not_put_off_the_first_message():
    letters = "abcdefghijklmnop"
    assert messages(*(letters[:count] for count in range(1, 15)))[0] == {
        75: "+a+b+c+d",
        135: "+e+f+g+h",
        195: "+i+j+k+l",
    }


def test_an_incomplete_check_begins_and_ends_nothing():
    assert messages(*"aaa", *["?"] * 20)[0] == messages(*"aaa", "", *["?"] * 20)[0] == {30: "+a"}
    assert messages("a", *["?"] * 20)[0] == {}


@given(st.lists(st.sets(st.sampled_from("abc?")), max_size=60))
def test_alerts_and_all_clears_alternate(checks):
    sent, state = messages(*checks, *[""] * 12)
    text = "".join(sent.values())
    for key in "abc":
        signs = "".join(text[index - 1] for index, letter in enumerate(text) if letter == key)
        assert signs == "+-" * (len(signs) // 2)
    assert state == NOTHING


def repeats(*checks, step=15, forget_at=None):
    """Each check lists one problem's errors as letters, with "!" if it is critical. Return the repeats by time."""
    state, sent = {}, {}
    for number, letters in enumerate(checks):
        now = START + timedelta(seconds=step * number)
        if number == forget_at:
            del state["told"]
        tracker = Tracker(json.loads(json.dumps(state)), now, after=0, clear=60)
        level, errors = "critical" if "!" in letters else "warning", tuple(letters.strip("!"))
        problem = Incident(key="f", kind="failing", level=level, sentence="", began_at=now, error_classes=errors)
        tracker.see([problem], lambda known: False)
        for each in tracker.take_began():
            if each.is_worse:
                sent[step * number] = each.error_class or "!"
        state = tracker.state
    return sent


def test_a_new_class_of_error_is_announced_once():
    assert repeats("a", "a", "ab", "b", "a", *["ba"] * 100) == {30: "b"}


def test_a_warning_that_becomes_critical_is_announced_once_although_it_comes_and_goes():
    assert repeats(*["a", "a!"] * 500) == {15: "!"}
    assert repeats("a!", "a", "a!") == {}


def test_an_error_is_news_again_after_an_hour_without_it():
    assert repeats("ab", "a", "a", "ab", "a", "a", "a", "ab", step=1500) == {7 * 1500: "b"}


def test_a_stream_of_new_errors_causes_at_most_five_messages_in_an_hour():
    times = list(repeats(*(chr(0x100 + number) for number in range(1000))))
    assert times[:4] == [15, 315, 915, 2115]
    assert all(later - earlier >= 3600 for earlier, later in zip(times, times[5:], strict=False))


def test_an_error_that_arrives_during_a_pause_is_announced_after_it():
    assert repeats("a", "ab", *["abc"] * 30) == {15: "b", 315: "c"}


def test_an_incident_of_table_format_5_causes_no_repeat():
    assert repeats("a!", "a!", "a!", "ab!", forget_at=1) == {45: "b"}
