"""The data that the mixed profile's rules check: the history of the processes, and the copies made by `audit.py`."""

from collections import defaultdict
from dataclasses import dataclass, field
from functools import cached_property

from tests.chaos.checker.evidence import FINAL, Evidence
from tests.chaos.mixed.catalog import OPTIONS, path_of


class Life(list):
    """The versions of one task, from its insert to its deletion."""

    @property
    def id(self):
        return self[0].id

    @property
    def kwargs(self):
        """The arguments with which it was enqueued."""
        return self[0].kwargs

    @property
    def options(self):
        """The options of the task's function."""
        return OPTIONS[self[0].function]

    @property
    def claims(self):
        return [version for version in self if version.state == "RUNNING" != version.was]

    @property
    def ends(self):
        """The versions in which the task ended. There can be several if it was revived."""
        return [version for version in self if version.state in FINAL and version.was not in FINAL]

    @property
    def revivals(self):
        return [version for version in self if version.was in FINAL and version.state not in FINAL]

    def seen_by(self, stamp):
        """The newest version that a statement could see; None if it could not see the task."""
        return next((version for version in reversed(self) if stamp.saw(version)), None)

    def __repr__(self):
        states = " ".join(f"{version.n}:{version.verb}:{version.state}" for version in self)
        return f"<{self[0].function.rpartition('.')[2]} {self.id} {states}>"


@dataclass
class MixedEvidence(Evidence):
    """One run of the mixed profile.

    Args:
        versions, notes: in the order in which they were written.
        errors: lines of the server's log.
    """

    versions: list = field(default_factory=list)
    notes: list = field(default_factory=list)
    errors: list = field(default_factory=list)

    @cached_property
    def lives(self):
        """The `Life` of each task, by id."""
        return grouped(self.versions, lambda version: version.id, Life)

    @cached_property
    def _by_function(self):
        return grouped(self.lives.values(), lambda life: life[0].function)

    def lives_of(self, function):
        return self._by_function.get(path_of(function), [])

    @cached_property
    def named(self):
        """The tasks that have a `uid` argument, by uid."""
        return {life.kwargs["uid"]: life for life in self.lives.values() if "uid" in life.kwargs}

    @cached_property
    def _by_kind(self):
        return grouped(self.notes, lambda note: note.kind)

    def noted(self, kind):
        return self._by_kind.get(kind, [])

    @cached_property
    def runs(self):
        """The claims whose function has started. The others were handed back, or lost with their worker."""
        claims = (version for version in self.versions if version.state == "RUNNING" != version.was)
        return [claim for claim in claims if (claim.id, claim.lease) in self.start_of]

    @cached_property
    def end_of(self):
        """How each function has ended, by the id of the task and the lease."""
        return {(end["id"], end["lease"]): end for end in self.of("end")}


def grouped(things, key, kind=list):
    found = defaultdict(kind)
    for thing in things:
        found[key(thing)].append(thing)
    return dict(found)
