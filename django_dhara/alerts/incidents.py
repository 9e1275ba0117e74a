"""Decides when a problem is announced, and when it has ended. This module runs no queries."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import asdict, dataclass, fields, replace
from datetime import datetime
from typing import Any, NamedTuple

from django_dhara.humanize import strip_isolates

#: The levels of problems, most severe first.
LEVELS = ("critical", "warning", "note")
#: A change waits for others that are on their way, so that they share a message. It waits for at most this many times
#: `ALERT_AFTER_SECONDS`.
MAX_WAIT_FACTOR = 2
#: The seconds before an incident is announced again, by how often that has happened in the last `MEMORY_SECONDS`.
REPEAT_GAPS = (0, 300, 600, 1200)
#: An error or a level that has been gone for this long is news again.
MEMORY_SECONDS = 3600


@dataclass(frozen=True, slots=True, kw_only=True)
class Incident:
    """A problem that needs attention, as an alert describes it."""

    #: Identifies the problem within its database. It is the same when the problem begins and when it ends.
    key: str
    #: The kind of problem, such as "behind" or "failing".
    kind: str
    #: "critical", "warning" or "note".
    level: str
    #: The description, in which names are marked; see `humanize.isolate_name()`.
    sentence: str
    #: What to do, unless the description says that already.
    remedy: str = ""
    #: The admin page that deals with the problem, if there is one.
    url: str = ""
    backend: str = ""
    queue: str = ""
    function: str = ""
    #: When the problem was first seen.
    began_at: datetime
    #: When the problem was first found to be gone. None while it lasts.
    ended_at: datetime | None = None
    #: When the problem began, if the database shows that. This can be long before a check saw it.
    since: datetime | None = None
    #: The path of the latest error's class, or with `is_worse`, of the new one. It is empty in an all-clear.
    error_class: str = ""
    #: The paths of the error classes that the description of a failing function names.
    error_classes: tuple[str, ...] = ()
    #: True if the problem was announced before, and has since become critical or got a new class of error.
    is_worse: bool = False
    #: How the problem has ended, with marked names.
    ending: str = ""

    @property
    def resolution(self) -> str:
        """How the problem has ended, as plain text."""
        return strip_isolates(self.ending)

    @property
    def message(self) -> str:
        """The description as plain text."""
        return strip_isolates(self.sentence)

    def to_json(self) -> dict[str, Any]:
        times = {name: time.isoformat() for name in _TIMES if (time := getattr(self, name))}
        return asdict(self) | times | {"error_classes": list(self.error_classes)}

    @classmethod
    def from_json(cls, stored: Mapping[str, Any]) -> Incident:
        values = {field.name: stored[field.name] for field in fields(cls) if field.name in stored}
        values |= {name: datetime.fromisoformat(stored[name]) for name in _TIMES if stored.get(name)}
        values["error_classes"] = tuple(stored.get("error_classes", ()))
        return cls(**values)


_TIMES = ("began_at", "ended_at", "since")


def subject_of(incident: Incident) -> str:
    """Return the `subject` of the overview's item that the incident was made from."""
    return str(json.loads(incident.key)[-1])


class Alert(NamedTuple):
    """The content of one message."""

    database: str
    began: list[Incident]
    ended: list[Incident]
    is_test: bool = False


class Tracker:
    """Follows the problems of one database from one check to the next.

    A problem is announced once it has been seen twice, at least `after` seconds apart. It ends once it has been gone
    for `clear` seconds. So a problem that comes and goes is a single incident. It is announced again if it gets worse.

    Args:
        state: the `state` after the previous check.
    """

    def __init__(self, state: Mapping[str, Any], now: datetime, *, after: float, clear: float) -> None:
        self._now, self._after, self._clear = now, after, clear
        self._unknown: set[str] = set()
        self._suspected, self._announced = (
            {stored["key"]: Incident.from_json(stored) for stored in state.get(name, ())} for name in _LISTS
        )
        self._histories = {key: _AlertHistory(**stored) for key, stored in state.get(_HISTORIES_KEY, {}).items()}

    @property
    def state(self) -> dict[str, Any]:
        lists = zip(_LISTS, (self._suspected, self._announced), strict=True)
        histories = {key: asdict(history) for key, history in self._histories.items() if key in self._announced}
        state = {name: [incident.to_json() for incident in each.values()] for name, each in lists}
        return state | {_HISTORIES_KEY: histories}

    @property
    def announced(self) -> list[Incident]:
        return list(self._announced.values())

    def see(self, problems: Iterable[Incident], may_last: Callable[[Incident], bool]) -> None:
        """Record the problems that exist now.

        Args:
            may_last: whether a problem that was not seen may exist nevertheless. It then neither begins nor ends.
        """
        current = {problem.key: problem for problem in problems}
        for incidents in (self._suspected, self._announced):
            for key, known in incidents.items():
                if problem := current.pop(key, None):
                    incidents[key] = replace(problem, began_at=known.began_at, since=known.since or problem.since)
                elif may_last(known):
                    self._unknown.add(key)
                elif known.ended_at is None:
                    incidents[key] = replace(known, ended_at=self._now)
        self._suspected |= current

    def take_began(self) -> list[Incident]:
        """Return the incidents to announce now."""
        self._suspected = {key: each for key, each in self._suspected.items() if not self._is_over(each)}
        present = [each for each in self._suspected.values() if not each.ended_at and each.key not in self._unknown]
        began = self._select_due(present, self._after)
        self._announced |= {incident.key: self._suspected.pop(incident.key) for incident in began}
        return began + list(self._take_worse())

    def _take_worse(self) -> Iterator[Incident]:
        now = self._now.timestamp()
        for key, incident in self._announced.items():
            # New incidents, and those from table formats 4 and 5, have no record yet.
            history = self._histories.setdefault(key, _AlertHistory(dict.fromkeys(_symptoms(incident)), []))
            if not incident.ended_at and key not in self._unknown and (news := history.take_news(incident, now)):
                error_class = next((each for each in news if each in incident.error_classes), "")
                yield replace(incident, is_worse=True, error_class=error_class)

    def take_ended(self) -> list[Incident]:
        """Return the announced incidents whose end to announce now."""
        gone = [each for each in self._announced.values() if each.ended_at and each.key not in self._unknown]
        ended = self._select_due(gone, self._clear)
        return [self._announced.pop(incident.key) for incident in ended]

    def _is_over(self, incident: Incident) -> bool:
        return incident.ended_at is not None and (self._now - incident.ended_at).total_seconds() >= self._clear

    def _select_due(self, incidents: list[Incident], seconds: float) -> list[Incident]:
        """Return the incidents that began or ended at least `seconds` ago, or none if it is worth waiting for more."""
        ages = [(self._now - (each.ended_at or each.began_at)).total_seconds() for each in incidents]
        seconds_left = seconds + MAX_WAIT_FACTOR * self._after - max(ages, default=0)
        if any(age < seconds < age + seconds_left for age in ages):
            return []
        return [incident for incident, age in zip(incidents, ages, strict=True) if age >= seconds]


_LISTS = ("suspected", "announced")
#: The key of the stored state that holds the `_AlertHistory` of each announced incident.
_HISTORIES_KEY = "told"


@dataclass(slots=True)
class _AlertHistory:
    """What has been announced about an incident. The times are timestamps."""

    #: Its `_symptoms()`, each with the time since which it has been gone, or None.
    symptoms: dict[str, float | None]
    repeated_at: list[float]

    def take_news(self, incident: Incident, now: float) -> list[str]:
        """Return the symptoms to announce now."""
        current, oldest = _symptoms(incident), now - MEMORY_SECONDS
        remembered = {name: gone_at or now for name, gone_at in self.symptoms.items() if (gone_at or now) > oldest}
        self.symptoms = {name: None if name in current else gone_at for name, gone_at in remembered.items()}
        self.repeated_at = [time for time in self.repeated_at if time > oldest]
        gap = REPEAT_GAPS[min(len(self.repeated_at), len(REPEAT_GAPS) - 1)]
        news = [name for name in current if name not in self.symptoms]
        if not news or now < max(self.repeated_at, default=0.0) + gap:
            return []
        self.symptoms |= dict.fromkeys(news)
        self.repeated_at.append(now)
        return news


def _symptoms(incident: Incident) -> list[str]:
    return [*incident.error_classes, *["critical"] * (incident.level == "critical")]
