"""Standby: in a group of five or more, a worker whose claims find nothing stops listening and polls instead."""

from functools import wraps

from tests.chaos.mixed.catalog import IS_IN_A_RUN, occurrence
from tests.chaos.mixed.records import event

BEGUN, FOUND = "workers put on standby", "tasks found on standby"


def _record_standby():
    from django_dhara.worker.claim import standby
    from django_dhara.worker.claim.standby import Standby

    standby.EMPTY_CLAIMS = 3  # under this load, a worker rarely finds nothing a dozen times in a row
    begin, record_claim, should_end = Standby.begin, Standby.record_claim, Standby.should_end

    @wraps(begin)
    def begins(self):
        event("standby")
        self.is_dormant = True
        return begin(self)

    @wraps(record_claim)
    def records(self, tasks, *waited):
        if tasks and getattr(self, "is_dormant", False):
            event("found on standby")
        record_claim(self, tasks, *waited)

    @wraps(should_end)
    def ends(self, *, is_busy):
        if is_over := should_end(self, is_busy=is_busy):
            self.is_dormant = False
        return is_over

    Standby.begin, Standby.record_claim, Standby.should_end = begins, records, ends


if IS_IN_A_RUN:
    _record_standby()


@occurrence(BEGUN, 2)
def begun(e):
    return len(e.of("standby"))


@occurrence(FOUND, 2)
def found(e):
    return len(e.of("found on standby"))
