"""The form on which a user confirms an action on tasks, and enters its argument."""

from __future__ import annotations

from typing import Any

from django import forms
from django.conf import settings
from django.utils.text import capfirst
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from django_dhara.admin.task_list import filters, operations
from django_dhara.admin.text import visible
from django_dhara.encoding.user_text import either
from django_dhara.models import MAX_PRIORITY, MIN_PRIORITY
from django_dhara.operate.arguments import SPREAD_VERBS, check_arguments
from django_dhara.search.times import parse_duration_seconds

#: The maximum length of the reason that a user can enter for an action.
MAX_REASON_LENGTH = 300

_DURATION_ERROR = gettext_lazy("Enter a duration such as 30m, 2h or 1d.")
_TEXT = {"autocomplete": "off", "spellcheck": "false"}
#: The options of the field for each argument. Only `check_arguments()` decides what is valid.
_ARGUMENT_FIELDS: dict[str, dict[str, Any]] = {
    "queue": {"label": gettext_lazy("Queue"), "widget": forms.TextInput({**_TEXT, "list": "dhara-queues"})},
    "priority": {
        "label": gettext_lazy("Priority"),
        "widget": forms.NumberInput({"min": MIN_PRIORITY, "max": MAX_PRIORITY}),
        "help_text": gettext_lazy("-100 to 100; higher runs sooner"),
    },
    "seconds": {
        "label": gettext_lazy("Duration"),
        "widget": forms.TextInput(_TEXT),
        "initial": "1h",
        "error_messages": {"required": _DURATION_ERROR},
        "help_text": gettext_lazy("such as 30m, 2h or 1d"),
    },
    "step": {"widget": forms.HiddenInput, "strip": False},  # a step's name may begin or end with a space
    "spread": {
        "label": gettext_lazy("Spread over"),
        "widget": forms.TextInput(_TEXT),
        "required": False,
        "help_text": gettext_lazy(
            "Optional, such as 10m or 2h. The tasks become due one by one, oldest first, including those that a pause "
            "or a limit holds back. Other tasks that are behind them in a flow or a fifo key have to wait, and may "
            "expire meanwhile."
        ),
    },
}


class _ArgumentField(forms.CharField):
    def prepare_value(self, value: Any) -> Any:
        return value if self.widget.is_hidden else value and visible(value)


class ChangeForm(forms.Form):
    """It is bound once the user has confirmed. Until then, it has no reason, and only the action's fixed arguments."""

    def __init__(self, verb: operations.TaskAction, data: Any, database: str, *, can_spread: bool) -> None:
        self.step = data.get("argument", "")
        initial = {"argument": self.step} if verb.argument == "step" else {}
        super().__init__(data if "confirmed" in data else None, initial=initial)
        self._verb, self._database, self.reason = verb, database, ""
        self._name = verb.argument or ("spread" if can_spread and verb.change in SPREAD_VERBS else "")
        self.arguments: dict[str, Any] = {"accept_changes": True} if verb is operations.CONTINUE else {}
        if self._name:
            self.fields["argument"] = _ArgumentField(**_ARGUMENT_FIELDS[self._name])
        self.fields["reason"] = forms.CharField(
            label=_("Reason"), required=False, max_length=MAX_REASON_LENGTH, help_text=_("optional; saved in the log")
        )

    def clean_argument(self) -> str:
        text: str = self.cleaned_data["argument"]
        try:
            given = {self._name: self._parse(text)} if text else {}
            self.arguments = check_arguments(self._verb.change, self.arguments | given)
        except ValueError as error:
            raise forms.ValidationError(visible(capfirst(str(error)))) from None
        return text

    def _parse(self, text: str) -> object:
        if self._name == "spread" and text.isdecimal() and text.strip("0"):  # the user may mean minutes
            raise either(text, f"{text[:60]}s", f"{text[:60]}m")
        try:
            return parse_duration_seconds(text) if self._name == "seconds" else text
        except ValueError:
            raise ValueError(str(_DURATION_ERROR)) from None

    def clean_reason(self) -> str:
        self.reason = str(self.cleaned_data["reason"])
        return self.reason

    @property
    def queues(self) -> list[str]:
        """The queue names to suggest: those in TASKS, and those of existing tasks."""
        if self._name != "queue":
            return []
        configured = [name for parameters in settings.TASKS.values() for name in parameters.get("QUEUES", ())]
        return [*map(visible, dict.fromkeys([*configured, *filters.load_filter_names(self._database).queue]))]
