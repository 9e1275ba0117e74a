"""The admin's action on topics: replaying events."""

from __future__ import annotations

import traceback
from collections.abc import Iterable
from datetime import timedelta
from functools import cached_property
from typing import Any

from django import forms
from django.contrib.admin.utils import unquote
from django.utils.html import format_html
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy, ngettext

from django_dhara.admin import audit, databases
from django_dhara.admin.actions.action import Action, Refusal, Result
from django_dhara.admin.event_pages import event_data
from django_dhara.admin.readonly import TIMEOUT_SECONDS
from django_dhara.admin.text import format_name, format_number, visible
from django_dhara.compat import InvalidTask
from django_dhara.errors import DharaError
from django_dhara.events import topics
from django_dhara.models import Event
from django_dhara.tasks import registry
from django_dhara.telemetry import log_lines

#: The maximum number of events in one replay, and how long a replay waits for open transactions to end. Both limits
#: prevent the HTTP request from taking too long.
MAX_REPLAYED, REPLAY_TIMEOUT_SECONDS = 5000, 5.0
_ALL_HOURS = 87_600
_PERIOD_CHOICES = {
    "1": gettext_lazy("the last hour"),
    "24": gettext_lazy("the last 24 hours"),
    "168": gettext_lazy("the last 7 days"),
    "720": gettext_lazy("the last 30 days"),
    str(_ALL_HOURS): gettext_lazy("all time"),
}


class ReplayForm(forms.Form):
    subscriber = forms.ChoiceField(label=gettext_lazy("Subscriber"))
    hours = forms.ChoiceField(label=gettext_lazy("Events from"), choices=list(_PERIOD_CHOICES.items()), initial="24")

    def __init__(self, subscribers: Iterable[str], data: Any = None) -> None:
        super().__init__(data)
        field: Any = self.fields["subscriber"]
        field.choices = [(path, path) for path in subscribers]


class Replay(Action):
    """Sends a subscriber the stored events that it has not received yet."""

    permission = "replay_event"
    is_atomic = False  # it waits for other transactions to end

    @cached_property
    def choice(self) -> dict[str, str]:
        form = ReplayForm(event_data.load_subscriptions().of.get(self.target.name, ()), self.request.POST)
        if not form.is_valid():
            raise Refusal(_("Choose a subscriber and a time range."))
        return form.cleaned_data

    @cached_property
    def count(self) -> int:
        return self._count_missing(int(self.choice["hours"]))

    def _count_missing(self, hours: int) -> int:
        try:
            with databases.time_limit(self.database, TIMEOUT_SECONDS):
                since, subscriber = timedelta(hours=hours), self.choice["subscriber"]
                return event_data.count_missing_events(self.target, subscriber, since, MAX_REPLAYED)
        except databases.TooSlow:
            raise Refusal(timeout_message(self.target.name)) from None

    def is_ready(self) -> bool:
        if self.count > MAX_REPLAYED:
            message = _(
                "No events were sent, because there are more than %s to send. Choose a shorter time range, or "
                "call replay() in a shell."
            )
            raise Refusal(message % format_number(MAX_REPLAYED))
        if not self.count and self._count_missing(_ALL_HOURS):
            raise Refusal(
                _("No events were sent. This subscriber lacks only older ones, so choose a longer time range.")
            )
        if not self.count:
            raise Refusal(_("No events were sent, because this subscriber lacks none of the stored events."))
        return "confirmed" in self.request.POST

    def context(self) -> dict[str, Any]:
        text = _(
            "Each event enqueues a task for {}. Do this only after all processes have been restarted with the code "
            "that contains the subscription."
        )
        return {
            "title": ngettext("Send %s event?", "Send %s events?", self.count) % format_number(self.count),
            "description": format_html(text, format_name(self.choice["subscriber"])),
            "hidden": self.choice,
            "trail": self.model_admin.breadcrumbs((visible(self.target.name), self.back)),
        }

    def perform(self) -> Result:
        path, (_database, backend, name) = self.choice["subscriber"], self.target
        topic, since = topics.Topic(name, backend=backend), timedelta(hours=int(self.choice["hours"]))
        subscriber: Any = registry.resolve(path)
        count, failure, logged_failure = 0, "", ""
        try:
            for sent in topics.replay_in_batches(topic, subscriber, since, REPLAY_TIMEOUT_SECONDS, backend):
                count += sent
        except TimeoutError:
            message = _(
                "No events were sent, because a long-running transaction may contain events that are not yet "
                "committed. Try again after that transaction ends."
            )
            return Result(message)
        except Exception as error:  # noqa: BLE001 - routers and hooks are user code, and earlier batches are committed
            # Only Dhara's own errors are known to hide secrets.
            frame = traceback.extract_tb(error.__traceback__)[-1]
            location = f"{frame.filename}:{frame.lineno}"
            log_lines.REPLAY_FAILED.log(topic=name, error_class=type(error).__name__, location=location)
            text = f": {error}" if isinstance(error, DharaError | InvalidTask) else "."
            cause = " ".join([f"{type(error).__name__}{text}", *getattr(error, "__notes__", ())])
            advice = _(
                "The replay has stopped at an error: %s Fix that and send again, or choose a shorter time range."
            )
            failure = f" {advice % visible(cause)}"
            logged_failure = f" Then it failed with {type(error).__name__}."
        message = ngettext("%s event sent.", "%s events sent.", count) % format_number(count)
        entry = audit.Entry(Event, unquote(self.object_id), name, f"Sent {count} events to {path}.{logged_failure}")
        return Result(message + failure, [entry] if count else [], is_complete=not failure)


def timeout_message(topic: str) -> str:
    return _("The events for topic %s took too long to load.") % visible(topic)
