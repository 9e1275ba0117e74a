"""The form for adding and editing schedules.

Validation is delegated to `cron()`, `every()`, `bind()` and `schedules.set()`, and the form displays their errors.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime
from functools import cache
from typing import Any
from zoneinfo import available_timezones

from django import forms
from django.forms.widgets import Script
from django.utils import timezone
from django.utils.functional import cached_property
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from django_dhara.access.chosen_rows import Chooser
from django_dhara.access.stored_call import StoredCall
from django_dhara.admin.run_pages.arguments_form import ArgumentsForm
from django_dhara.admin.run_pages.options_form import TaskOptionsForm
from django_dhara.admin.schedule_pages import schedule_data
from django_dhara.conf.shards import all_shards
from django_dhara.database.times import to_utc
from django_dhara.encoding.jsonb import compact
from django_dhara.encoding.payload import check_text
from django_dhara.errors import PayloadError, ScheduleError
from django_dhara.models import Schedule
from django_dhara.schedules import contexts
from django_dhara.schedules.define import MAX_NAME_LENGTH, Definition, build_definition, decode_task_options
from django_dhara.tasks import Call, registry
from django_dhara.tasks.backends import DatabaseBackend, get_dhara_backend
from django_dhara.tasks.recurrence import MAX_INTERVAL, MIN_INTERVAL, MISSED, Recurrence, cron, every, get_time_zone
from django_dhara.tasks.routing import on_shard
from django_dhara.tasks.shards import is_sharded

UNITS = {
    "days": gettext_lazy("days"),
    "hours": gettext_lazy("hours"),
    "minutes": gettext_lazy("minutes"),
    "seconds": gettext_lazy("seconds"),
}
_SECONDS = {"days": 86_400, "hours": 3600, "minutes": 60, "seconds": 1}
#: A valid cron expression that stands in for the user's expression while the other options are validated one by one.
_VALID_CRON = "0 0 * * *"

#: The browser's own pickers, which also work under themes that replace the admin's scripts.
_DATE_AND_TIME = forms.SplitDateTimeWidget(
    date_format="%Y-%m-%d",
    time_format="%H:%M:%S",
    date_attrs={"type": "date", "aria-label": gettext_lazy("Date")},  # type: ignore[dict-item]
    time_attrs={"type": "time", "step": "1", "aria-label": gettext_lazy("Time")},  # type: ignore[dict-item]
)


class WallClockField(forms.SplitDateTimeField):
    """A date and a time without a zone. The form gives it the zone of the schedule."""

    def compress(self, data_list: Any) -> datetime | None:
        with timezone.override(UTC):  # it has no gaps
            value = super().compress(data_list)
        return value and value.replace(tzinfo=None)


class IntervalWidget(forms.MultiWidget):
    def __init__(self) -> None:
        number = forms.NumberInput(attrs={"step": "any", "min": 0, "aria-label": gettext_lazy("Number")})
        unit = forms.Select(choices=list(UNITS.items()), attrs={"aria-label": gettext_lazy("Unit")})
        super().__init__([number, unit], attrs={"class": "dhara-interval"})

    def decompress(self, value: float | None) -> list[Any]:
        if not value:
            return [None, "minutes"]
        unit = next((unit for unit, length in _SECONDS.items() if not value % length), "seconds")
        return [f"{value / _SECONDS[unit]:.15g}", unit]


class IntervalField(forms.MultiValueField):
    def __init__(self, **options: Any) -> None:
        fields = (forms.FloatField(required=False), forms.ChoiceField(choices=list(UNITS.items()), required=False))
        super().__init__(fields, require_all_fields=False, widget=IntervalWidget(), **options)

    def compress(self, data: list[Any]) -> float | None:
        """Return the length of the interval in seconds."""
        number, unit = data or (None, None)
        seconds = None if number is None else float(number * _SECONDS[unit or "minutes"])
        if seconds is not None and not MIN_INTERVAL.total_seconds() <= seconds <= MAX_INTERVAL.total_seconds():
            raise forms.ValidationError(_("Enter an interval between one second and %s days.") % MAX_INTERVAL.days)
        return seconds

    def clean(self, value: Any) -> Any:
        """Return None if the number is left blank, regardless of the selected unit."""
        return super().clean(value) if value and value[0] else None


class ScheduleForm(TaskOptionsForm):
    """The form for a schedule that is managed in the admin.

    Args:
        row: the schedule to edit, or None to create one.
    """

    name = forms.CharField(label=gettext_lazy("Name"), max_length=MAX_NAME_LENGTH)
    function = forms.ChoiceField(label=gettext_lazy("Function"))
    #: The function whose parameters the page shows. It differs from `function` right after the user chooses another.
    arguments_of = forms.CharField(widget=forms.HiddenInput, required=False)
    cron = forms.CharField(
        label=gettext_lazy("Cron expression"),
        required=False,
        widget=forms.TextInput(attrs={"autocomplete": "off", "spellcheck": "false", "placeholder": "0 3 * * *"}),
        help_text=gettext_lazy("Minute, hour, day of month, month, day of week. Leave empty to use an interval."),
    )
    time_zone = forms.CharField(
        label=gettext_lazy("Time zone"),
        required=False,
        widget=forms.TextInput(attrs={"list": "dhara-zones", "autocomplete": "off", "spellcheck": "false"}),
        help_text=gettext_lazy(
            "The time zone for the cron expression, such as Europe/Berlin. Leave empty to use the project's time zone."
        ),
    )
    interval = IntervalField(label=gettext_lazy("Or every"), required=False)
    start = WallClockField(
        label=gettext_lazy("Start"),
        required=False,
        widget=_DATE_AND_TIME,
        help_text=gettext_lazy(
            "The schedule does not run before this time, in its own time zone. Intervals are measured from this time."
        ),
    )
    end = WallClockField(
        label=gettext_lazy("End"),
        required=False,
        widget=_DATE_AND_TIME,
        help_text=gettext_lazy("The schedule does not run after this time, in its own time zone."),
    )
    overlap = forms.ChoiceField(
        label=gettext_lazy("If the previous task has not finished"),
        choices=(("skip", gettext_lazy("skip this run")), ("allow", gettext_lazy("run anyway"))),
    )
    missed = forms.IntegerField(
        label=gettext_lazy("Missed runs to catch up on"),
        initial=1,
        min_value=0,
        max_value=MISSED["all"],
        help_text=gettext_lazy(
            "How many missed runs to catch up on after workers have been down. Only the most recent ones are run."
            " If this is 0, any run that is more than a minute late is skipped."
        ),
    )
    jitter = forms.FloatField(
        label=gettext_lazy("Jitter in seconds"),
        initial=0,
        help_text=gettext_lazy(
            "Adds a random delay of up to this many seconds, so that schedules do not all start at once."
        ),
    )
    revision = forms.IntegerField(widget=forms.HiddenInput, required=False)

    _TIMES = ("cron", "time_zone", "interval")
    _RARE_OPTIONS = ("start", "end", "overlap", "missed", "jitter", "queue", "priority")

    class Media:
        js = (Script("dhara/schedule.js", defer=True),)

    def __init__(self, data: Any, *, row: Any, may_start: Callable[[Any], bool], chooser: Chooser) -> None:
        self.row, self._may_start, self._chooser = row, may_start, chooser
        #: If the input is valid, `clean()` sets `when` (the recurrence) and `definition` (the complete schedule).
        self.when: Recurrence | None = None
        self.definition: Definition | None = None
        super().__init__(data, initial=_initial_data(row) if row else None)
        function_field: Any = self.fields["function"]
        function_field.choices = [("", "---------"), *((path, path) for path in self._function_choices())]
        if row is None and all_shards():
            self.add_shard_field(sorted(all_shards()), _("Only a sharded function needs this."))

    def _function_choices(self) -> list[str]:
        """Return the functions to choose from. An existing schedule keeps its backend, and may keep its function."""
        current = self.row and registry.try_resolve(self.row.function)
        offered = schedule_data.schedulable_functions(self.row.backend if self.row else "")
        offered = [name for name in offered if self._may_start(registry.try_resolve(name))]
        return sorted({*offered, current.module_path} if current else offered)

    @cached_property
    def task(self) -> Any:
        """The chosen function, or None."""
        name = self["function"].value()
        task = registry.try_resolve(name) if name in self._function_choices() else None
        return task and on_shard(task, self.row.backend if self.row else self.data.get("shard", ""))

    @cached_property
    def arguments(self) -> ArgumentsForm | None:
        """The form for the arguments of the chosen function. It is empty if the user has just chosen that function."""
        if self.task is None:
            return None
        # Only the same function gets the stored arguments. Another one may have other redaction rules, which could
        # reveal them.
        stored = None
        if self._is_same_function():
            with suppress(PayloadError):  # another program has written the row, so the user enters the arguments again
                stored = StoredCall(self.task, self.row.function, compact(self.row.payload))
        is_filled_in = self.is_bound and self.data.get("arguments_of") == self.task.module_path
        return ArgumentsForm(self.task, self.data if is_filled_in else None, stored, self._chooser)

    @property
    def zones(self) -> list[str]:
        return _time_zone_names()

    @property
    def parts(self) -> list[list[forms.BoundField]]:
        """The fields for the times, and those for the options that are folded away."""
        return [[self[name] for name in names] for names in (self._TIMES, self._RARE_OPTIONS)]

    @property
    def shows_options(self) -> bool:
        """Whether the options are unfolded, because one of them has an error or is not at its default."""
        fields = self.parts[1]
        defaults = {"overlap": "skip", "missed": 1}
        is_set = any((self.initial.get(each.name) or None) != defaults.get(each.name) for each in fields)
        return any(each.errors for each in fields) or (self.row is not None and is_set)

    @property
    def backend(self) -> DatabaseBackend:
        """The backend of the chosen function."""
        return get_dhara_backend(self.task.backend)

    def is_valid(self) -> bool:
        return super().is_valid() and self.definition is not None

    def clean(self) -> None:
        """Build the schedule with the Python API, and attach each error to the field that caused it.

        An error in one field does not keep the others from being checked, so the user sees all errors at once.
        """
        self._build_recurrence()
        if self.task and is_sharded(self.task.backend):
            self.add_error(None if self.row else "shard", _("Choose one of this function's shards."))
            return
        self._check_name()
        if self.task is None:
            return
        call = self._build_call(self._build_task() or self.task)
        if call and self.when and not self.errors:
            with self._report_errors_on(None):
                max_bytes = self.backend.settings.max_payload_bytes
                name = self.cleaned_data["name"]
                definition = build_definition(name, "ADMIN", self.when, call, max_bytes=max_bytes)
                self.definition = contexts.add(definition, self._context())

    def _context(self) -> dict[str, Any]:
        """A schedule keeps its tenant and its locale, whoever edits it."""
        if self.row:
            return contexts.of_schedule(self.row.options)
        return contexts.of_caller(self.task, self.backend.settings)

    def _check_name(self) -> None:
        if name := self.cleaned_data.get("name"):
            with self._report_errors_on("name"):
                check_text(name, "the name of a schedule", max_length=MAX_NAME_LENGTH)
        if name and self.task and "name" not in self.errors:
            schedules = Schedule.objects.using(self.backend.settings.database).filter(backend=self.backend.alias)
            name = contexts.add_to_name(name, self._context()) if self.row else contexts.stored_name(self.backend, name)
            if schedules.filter(name=name).exclude(pk=self.row and self.row.pk).exists():
                self.add_error("name", duplicate_name_message())

    def _build_call(self, task: Any) -> Call | None:
        arguments: Any = self.arguments
        if arguments.is_bound:
            call: Call | None = arguments.bind(task)
            return call
        if arguments.fields:
            self.add_error("function", _("Enter the arguments of this function, and save again."))
            return None
        return ArgumentsForm(task, {}).bind(task)

    def _build_recurrence(self) -> None:
        """Build the recurrence and store it in `self.when`.

        Each option is first validated separately, so that errors appear next to the right field.
        """
        data: Any = self.cleaned_data
        options: Any = {}
        with self._report_errors_on("time_zone"):
            zone = get_time_zone(data.get("time_zone", ""))
            data |= {field: data[field].replace(tzinfo=zone) for field in ("start", "end") if data.get(field)}
        for field in ("start", "end", "missed", "jitter"):
            with self._report_errors_on(field):
                options[field] = data.get(field) or (None if field in ("start", "end") else 0)
                cron(_VALID_CRON, **{field: options[field]})
        with self._report_errors_on("overlap"):
            options["overlap"] = data.get("overlap")
            cron(_VALID_CRON, missed=options["missed"], overlap=options["overlap"])
        expression, seconds = data.get("cron"), data.get("interval")
        if bool(expression) == (seconds is not None) and not {"cron", "interval"} & self.errors.keys():
            self.add_error("cron", _("Enter either a cron expression or an interval."))
        elif expression or seconds is not None:
            with self._report_errors_on("cron" if expression else "interval"):
                cron(expression) if expression else every(seconds=seconds)
        if seconds is not None and not expression and data.get("time_zone"):
            self.add_error("time_zone", _("An interval has no time zone. Leave this empty, or use a cron expression."))
        if {*options, "time_zone", "cron", "interval"} & self.errors.keys():
            return
        with self._report_errors_on("cron" if expression else "interval"):
            options |= {"tz": data["time_zone"]} if expression else {"seconds": seconds}
            self.when = cron(expression, **options) if expression else every(**options)

    def _is_same_function(self) -> bool:
        """Whether the chosen function is the schedule's current function. A renamed function counts as the same one."""
        return self.row is not None and self.row.function in registry.names_of(self.task)

    def _build_task(self) -> Any:
        """Return the chosen task with the form's queue and priority applied. Other task options are left unchanged."""
        task = self.task
        if self._is_same_function():
            with self._report_errors_on("function"):
                task = task.using(**{**decode_task_options(self.row.options), "queue_name": None, "priority": None})
        return self.apply_options(task)


def duplicate_name_message() -> str:
    return _("A schedule with this name already exists.")


@cache
def _time_zone_names() -> list[str]:
    """Return the names of all time zones. This is cached because Python reads hundreds of files to find them."""
    return sorted(available_timezones())


def _wall_clock(when: datetime | None, zone_name: str) -> datetime | None:
    zone = get_time_zone("")
    with suppress(ScheduleError):  # this server does not know the stored zone, so the user must enter another
        zone = get_time_zone(zone_name)
    return when and to_utc(when).astimezone(zone).replace(tzinfo=None)


def _initial_data(row: Any) -> dict[str, Any]:
    task = registry.try_resolve(row.function)
    return {
        "name": contexts.given_name(row),
        "function": task.module_path if task else row.function,
        "cron": row.cron,
        "time_zone": row.time_zone,
        "interval": row.every_seconds,
        "start": _wall_clock(row.starts_at, row.time_zone),
        "end": _wall_clock(row.ends_at, row.time_zone),
        "overlap": "allow" if row.may_overlap else "skip",
        "missed": row.makes_up,
        "jitter": row.jitter_seconds,
        "queue": row.options.get("queue_name", ""),
        "priority": row.options.get("priority"),
        "revision": row.revision,
    }
