"""The form for adding and editing schedules.

Validation is delegated to `cron()`, `every()`, `bind()` and `schedules.set()`, and the form displays their errors.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from typing import Any
from zoneinfo import available_timezones

from django import forms
from django.contrib.admin.widgets import AdminSplitDateTime
from django.core.exceptions import ValidationError
from django.forms.widgets import Script
from django.utils.functional import cached_property
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from django_dhara.admin.schedule_pages import schedule_data
from django_dhara.backend import DharaBackend
from django_dhara.compat import InvalidTask
from django_dhara.encoding import payload
from django_dhara.encoding.from_json import from_json
from django_dhara.encoding.payload import check_text
from django_dhara.errors import DharaError, PayloadError
from django_dhara.schedules.define import MAX_NAME_LENGTH, Definition, build_definition, decode_task_options
from django_dhara.schedules.options import MISSED, Recurrence, cron, every, get_time_zone
from django_dhara.tasks import Call, registry

UNITS = {
    "days": gettext_lazy("days"),
    "hours": gettext_lazy("hours"),
    "minutes": gettext_lazy("minutes"),
    "seconds": gettext_lazy("seconds"),
}
_SECONDS = {"days": 86_400, "hours": 3600, "minutes": 60, "seconds": 1}
#: A valid cron expression that stands in for the user's expression while the other options are validated one by one.
_VALID_CRON = "0 0 * * *"


class IntervalWidget(forms.MultiWidget):
    """A widget for an interval, made up of a number input and a unit selector."""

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
        return None if number is None else float(number * _SECONDS[unit or "minutes"])

    def clean(self, value: Any) -> Any:
        """Return None if the number is left blank, regardless of the selected unit."""
        return super().clean(value) if value and value[0] else None


class JSONTextField(forms.CharField):
    """A field for a JSON value of a given type. Blank input is treated as an empty value of that type."""

    def __init__(self, kind: type, **options: Any) -> None:
        self.kind = kind
        super().__init__(required=False, strip=True, **options)

    def clean(self, value: Any) -> Any:
        text = super().clean(value)
        try:
            parsed_value = json.loads(text) if text else self.kind()
        except RecursionError:
            raise ValidationError(_("The JSON is nested too deeply.")) from None
        except ValueError as error:
            raise ValidationError(_("Not valid JSON: %s.") % error) from None
        if not isinstance(parsed_value, self.kind):
            raise ValidationError(
                _('Enter a list, such as [7, "de"].')
                if self.kind is list
                else _('Enter an object, such as {"language": "de"}.')
            )
        return parsed_value


class ScheduleForm(forms.Form):
    """The form for a schedule that is managed in the admin.

    Args:
        row: the schedule to edit, or None to create one.
    """

    name = forms.CharField(
        label=gettext_lazy("Name"), max_length=MAX_NAME_LENGTH, widget=forms.TextInput(attrs={"class": "vTextField"})
    )
    function = forms.ChoiceField(label=gettext_lazy("Function"))
    args = JSONTextField(
        list,
        label=gettext_lazy("Positional arguments"),
        widget=forms.Textarea(attrs={"rows": 2, "spellcheck": "false"}),
        help_text=gettext_lazy('A JSON list, such as [7, "de"].'),
    )
    kwargs = JSONTextField(
        dict,
        label=gettext_lazy("Keyword arguments"),
        widget=forms.Textarea(attrs={"rows": 2, "spellcheck": "false"}),
        help_text=gettext_lazy('A JSON object, such as {"language": "de"}.'),
    )
    typed = forms.BooleanField(
        label=gettext_lazy("Convert the arguments"),
        required=False,
        help_text=gettext_lazy(
            'Converts the arguments to the types in the function\'s annotations. For example, "2030-01-31" becomes'
            " a date, and a primary key becomes a model instance."
        ),
    )
    cron = forms.CharField(
        label=gettext_lazy("Cron expression"),
        required=False,
        widget=forms.TextInput(attrs={"autocomplete": "off", "spellcheck": "false", "placeholder": "0 3 * * *"}),
        help_text=gettext_lazy("Minute, hour, day of month, month, day of week. Leave empty to use an interval."),
    )
    time_zone = forms.CharField(
        label=gettext_lazy("Time zone"),
        required=False,
        widget=forms.TextInput(
            attrs={"class": "vTextField", "list": "dhara-zones", "autocomplete": "off", "spellcheck": "false"}
        ),
        help_text=gettext_lazy(
            "The time zone for the cron expression, such as Europe/Berlin. Leave empty to use the project's time zone."
        ),
    )
    interval = IntervalField(label=gettext_lazy("Or every"), required=False)
    start = forms.SplitDateTimeField(
        label=gettext_lazy("Start"),
        required=False,
        widget=AdminSplitDateTime,
        help_text=gettext_lazy("The schedule does not run before this time. Intervals are measured from this time."),
    )
    end = forms.SplitDateTimeField(
        label=gettext_lazy("End"),
        required=False,
        widget=AdminSplitDateTime,
        help_text=gettext_lazy("The schedule does not run after this time."),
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
    queue = forms.CharField(
        label=gettext_lazy("Queue"), required=False, help_text=gettext_lazy("Leave empty to use the task's default.")
    )
    priority = forms.IntegerField(
        label=gettext_lazy("Priority"), required=False, help_text=gettext_lazy("Leave empty to use the task's default.")
    )
    revision = forms.IntegerField(widget=forms.HiddenInput, required=False)

    class Media:
        js = (Script("dhara/schedule.js", defer=True),)

    def __init__(self, data: Any = None, *, row: Any = None) -> None:
        self.row = row
        #: If the input is valid, `clean()` sets `when` (the recurrence) and `definition` (the complete schedule).
        self.when: Recurrence | None = None
        self.definition: Definition | None = None
        super().__init__(data, initial=_initial_data(row) if row else None)
        function_field: Any = self.fields["function"]
        function_field.choices = [("", "---------"), *((path, path) for path in self._function_choices())]
        if self.hides_arguments:
            for field in ("args", "kwargs"):
                self.fields[field].help_text = _("The arguments are hidden. Leave both fields empty to keep them.")

    def _function_choices(self) -> list[str]:
        """Return the functions to choose from. An existing schedule cannot move to another backend."""
        return schedule_data.schedulable_functions(self.row.backend if self.row else "")

    @cached_property
    def hides_arguments(self) -> bool:
        """Whether DHARA["REDACT"] hides any part of the schedule's arguments."""
        return self.row is not None and _has_hidden_arguments(self.row)

    @property
    def zones(self) -> list[str]:
        return _time_zone_names()

    @property
    def parts(self) -> list[list[forms.BoundField]]:
        """The visible fields in two groups: those shown above the preview, and those shown below it."""
        fields = self.visible_fields()
        split_at = next(number for number, field in enumerate(fields) if field.name == "start")
        return [fields[:split_at], fields[split_at:]]

    @property
    def backend(self) -> DharaBackend:
        """The backend of the chosen function."""
        backend = schedule_data.find_backend(schedule_data.resolve_task(self.cleaned_data["function"]).backend)
        if backend is None:
            raise ValueError("the chosen function does not belong to a Dhara backend")
        return backend

    def clean(self) -> None:
        """Build the schedule with the Python API, and attach each error to the field that caused it."""
        self._build_recurrence()
        if name := self.cleaned_data.get("name"):
            with self._report_errors_on("name"):
                check_text(name, "the name of a schedule", max_length=MAX_NAME_LENGTH)
        if "function" not in self.cleaned_data:
            return
        task = self._build_task()
        if self.when is None or task is None or {"name", "args", "kwargs"} - self.cleaned_data.keys():
            return
        args, kwargs = self.cleaned_data["args"], self.cleaned_data["kwargs"]
        with self._report_errors_on("args" if args or not kwargs else "kwargs"):
            # Keep the hidden arguments only if the function is unchanged. A different function may have different
            # redaction rules, which could reveal the arguments.
            if self.hides_arguments and not (args or kwargs) and self._is_same_function():
                self._keep_arguments(task, self.when)
            elif call := self._build_call(task, args, kwargs):
                self.definition = self._build_definition(call, self.when)

    def _build_definition(self, call: Call, when: Recurrence) -> Definition:
        max_bytes = self.backend.settings.max_payload_bytes
        return build_definition(self.cleaned_data["name"], "ADMIN", when, call, max_bytes=max_bytes)

    def _keep_arguments(self, task: Any, when: Recurrence) -> None:
        """Build `self.definition` from the schedule's existing arguments, preserving their types."""
        if self.cleaned_data["typed"] != payload.is_typed(self.row.payload):
            self.add_error("typed", _("To change this option, enter the arguments again."))
            return
        stored_call = self._stored_call()
        definition = self._build_definition(Call(task, tuple(stored_call.args), stored_call.kwargs), when)
        self.definition = definition._replace(payload=stored_call.text)

    def _build_call(self, task: Any, args: list[Any], kwargs: dict[str, Any]) -> Call | None:
        """Return the `Call` for the schedule, or None if it cannot be built.

        The arguments are converted to the function's parameter types if the user selected that option.
        """
        if self.cleaned_data["typed"]:
            previous_call = (
                self._stored_call() if self._is_same_function() and payload.is_typed(self.row.payload) else None
            )
            max_bytes = self.backend.settings.max_payload_bytes
            try:
                args, kwargs = from_json(task, args, kwargs, max_bytes=max_bytes, previous=previous_call)
            except PayloadError as error:
                self.add_error("kwargs" if str(error).startswith("kwargs") else "args", str(error))
                return None
        return Call(task, tuple(args), kwargs)

    def _stored_call(self) -> payload.Encoded:
        return payload.read(json.dumps(self.row.payload))

    def _build_recurrence(self) -> None:
        """Build the recurrence and store it in `self.when`.

        Each option is first validated separately, so that errors appear next to the right field.
        """
        data: Any = self.cleaned_data
        options: Any = {}
        for field in ("start", "end", "missed", "jitter"):
            with self._report_errors_on(field):
                options[field] = data.get(field) or (None if field in ("start", "end") else 0)
                cron(_VALID_CRON, **{field: options[field]})
        with self._report_errors_on("time_zone"):
            get_time_zone(data.get("time_zone", ""))
        with self._report_errors_on("overlap"):
            options["overlap"] = data.get("overlap")
            cron(_VALID_CRON, missed=options["missed"], overlap=options["overlap"])
        expression, seconds = data.get("cron"), data.get("interval")
        if bool(expression) == (seconds is not None) and not {"cron", "interval"} & self.errors.keys():
            self.add_error("cron", _("Enter either a cron expression or an interval."))
        if {*options, "time_zone", "cron", "interval"} & self.errors.keys():
            return
        with self._report_errors_on("cron" if expression else "interval"):
            options |= {"tz": data["time_zone"]} if expression else {"seconds": seconds}
            self.when = cron(expression, **options) if expression else every(**options)

    def _is_same_function(self) -> bool:
        """Whether the chosen function is the schedule's current function. A renamed function counts as the same one."""
        task = schedule_data.resolve_task(self.cleaned_data["function"])
        return bool(self.row and task) and self.row.function in registry.names_of(task)

    def _build_task(self) -> Any:
        """Return the chosen task with the form's queue and priority applied. Other task options are left unchanged."""
        task = schedule_data.resolve_task(self.cleaned_data["function"])
        if self._is_same_function():
            with self._report_errors_on("function"):
                task = task.using(**{**decode_task_options(self.row.options), "queue_name": None, "priority": None})
        for field, option in (("queue", "queue_name"), ("priority", "priority")):
            value = self.cleaned_data.get(field)
            if value in (None, ""):
                continue
            with self._report_errors_on(field):
                task = task.using(**{option: value})
                self.backend.validate_task(task)
        return None if {"queue", "priority"} & self.errors.keys() else task

    @contextmanager
    def _report_errors_on(self, field: str) -> Iterator[None]:
        try:
            yield
        except (DharaError, InvalidTask) as error:
            self.add_error(field, str(error))


@cache
def _time_zone_names() -> list[str]:
    """Return the names of all time zones. This is cached because Python reads hundreds of files to find them."""
    return sorted(available_timezones())


def _has_hidden_arguments(row: Any) -> bool:
    arguments = schedule_data.arguments(row)
    return arguments.is_hidden or (
        arguments.is_redacted and json.loads(arguments.text) != payload.without_types(row.payload)
    )


def _initial_data(row: Any) -> dict[str, Any]:
    visible_arguments = {"args": [], "kwargs": {}} if _has_hidden_arguments(row) else row.payload
    return {
        "name": row.name,
        "function": row.function,
        "args": json.dumps(visible_arguments["args"], ensure_ascii=False) if visible_arguments["args"] else "",
        "kwargs": json.dumps(visible_arguments["kwargs"], ensure_ascii=False) if visible_arguments["kwargs"] else "",
        "typed": payload.is_typed(row.payload),
        "cron": row.cron,
        "time_zone": row.time_zone,
        "interval": row.every_seconds,
        "start": row.starts_at,
        "end": row.ends_at,
        "overlap": "allow" if row.may_overlap else "skip",
        "missed": row.makes_up,
        "jitter": row.jitter_seconds,
        "queue": row.options.get("queue_name", ""),
        "priority": row.options.get("priority"),
        "revision": row.revision,
    }
