"""The form for the arguments of a call. It has one field for each parameter of the function."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import datetime
from functools import partial
from inspect import Parameter
from types import NoneType
from typing import Any

from django import forms
from django.conf import settings
from django.core.exceptions import ValidationError
from django.db.models import CharField, Model, TextField
from django.utils.text import capfirst
from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_dhara.access import redaction
from django_dhara.access.chosen_rows import Chooser, check_rows, has_table, map_parts
from django_dhara.access.stored_call import (
    OMITTED,
    InvalidEdit,
    StoredArgument,
    StoredCall,
    arrange,
    convert_argument,
    describe_error,
    hidden_parameters,
)
from django_dhara.admin.run_pages import inputs
from django_dhara.admin.run_pages.functions import describe
from django_dhara.commands.definition import check_input
from django_dhara.encoding.annotations import Annotation, UnresolvedAnnotation, annotations_of
from django_dhara.encoding.calls import encode_call
from django_dhara.encoding.jsonb import UNSTORABLE_CHARACTERS, compact
from django_dhara.encoding.masking import MASK
from django_dhara.encoding.restore import restore
from django_dhara.encoding.user_text import UnclearText, make_aware
from django_dhara.enqueue.rows import build_row
from django_dhara.errors import PayloadError
from django_dhara.humanize import truncate_name
from django_dhara.tasks import Call, parameters, sensitive
from django_dhara.tasks.backends import backend_of
from django_dhara.tasks.routing import route_input


class ArgumentField(forms.CharField):
    """The field of one parameter. Its cleaned value is the argument, with the type that the annotation names.

    Args:
        stored: the argument that is being edited, if any. Unless the user changes it, it is kept exactly as it is.
        check: checks the model instances in a new value.
    """

    def __init__(
        self,
        parameter: Parameter,
        annotation: Annotation,
        stored: StoredArgument | None,
        description: str,
        check: Callable[[Any], None] = check_rows,
        *,
        is_secret: bool = False,
    ) -> None:
        self.parameter, self.stored, self.declared, self._check = parameter, stored, annotation, check
        self.annotation = self._effective_annotation()
        self.input = inputs.choose_input(parameter, self.annotation)
        is_hidden = bool(stored and stored.is_hidden)
        text = self._initial_text(stored) if stored and not is_hidden else ""
        is_optional = self.input.is_optional or parameter.default is not OMITTED or self.is_variadic
        hint = _("The current value is not shown. Leave the field empty to keep it.") if is_hidden else self.input.hint
        placeholder = _("Unchanged") if is_hidden else self._describe_default(is_secret=is_secret)
        super().__init__(
            label=parameter.name,
            initial=text,
            strip=False,
            required=not (is_optional or (stored and not text)),
            widget=self.input.widget(text, placeholder),
            help_text=" ".join(filter(None, [_with_period(description), str(hint)])),
        )

    @property
    def is_variadic(self) -> bool:
        return self.parameter.kind in parameters.VARIADIC

    def _effective_annotation(self) -> Annotation:
        """Return the parameter's annotation. If it has none, use the type of its stored value or its default."""
        with suppress(UnresolvedAnnotation):
            if self.declared.value is not Any:
                return self.declared
        example = None if self.is_variadic else self.parameter.default
        if self.stored and not self.is_variadic:
            with suppress(PayloadError):
                example = restore(self.stored.value, self.stored.note, self.declared, load=False)
        # A number says little about the values that the function accepts.
        is_telling = type(example) in inputs.TEXT_CLASSES - {int, float} or type(example) is bool
        return Annotation(self.declared.label, type(example) if is_telling else Any)

    def _initial_text(self, stored: StoredArgument) -> str:
        """Return the stored value as text. An unexpected None, or a string in place of a number, must be visible."""
        if stored.value is None:
            means_none = self.parameter.default is None or (
                self.parameter.default is OMITTED and self.input.is_optional
            )
            return "" if means_none else "None"
        is_plain = isinstance(self.input, inputs.TextInput) and self.input.cls is not str and not stored.note
        is_plain = is_plain and type(stored.value) is not float
        return (
            compact(stored.value)
            if (is_plain and not self.takes_model) or (stored.value == "" and self.parameter.default != "")
            else self.input.to_text(stored.value)
        )

    def _describe_default(self, *, is_secret: bool) -> str:
        if (default := self.parameter.default) is OMITTED:
            return ""
        return _("Default: %s") % (MASK if is_secret and default else truncate_name(self.input.describe(default), 40))

    def has_changed(self, initial: Any, data: Any) -> bool:
        return _with_newlines(data or "") != _with_newlines(initial or "")

    def is_kept(self, text: str | None) -> bool:
        return (
            self.stored is not None and not self.has_changed(self.initial, text) and not self._is_outdated(self.stored)
        )

    def _is_outdated(self, stored: StoredArgument) -> bool:
        """Return whether the parameter has another type now, such as an id instead of a model, or the reverse.

        The text in the field may still be right, so it is read as if it had been typed.
        """
        if stored.is_hidden:
            return False
        try:
            stored.restore(self.parameter, self.declared)
        except InvalidEdit:
            return True
        return stored.value is not None and not stored.note and (self.takes_model or self._has_other_type(stored))

    def _has_other_type(self, stored: StoredArgument) -> bool:
        """Return whether the text stands for another type than the stored value has, as 10115 does for a string."""
        is_simple = isinstance(self.input, inputs.TextInput | inputs.ChoiceInput) and self.annotation is self.declared
        is_quoted = isinstance(self.input, inputs.TextInput) and self.initial.startswith('"')
        if is_simple and not is_quoted and type(stored.value) in (str, int, float):
            with suppress(PayloadError, UnclearText, ValidationError):
                typed_in = self._convert(self.input.to_json(self.initial))
                return type(typed_in) not in (type(stored.value), float, NoneType)
        return False

    @property
    def model(self) -> type[Model] | None:
        """The model whose row can be chosen in this field, if there is one."""
        is_model = isinstance(self.input, inputs.TextInput) and issubclass(self.input.cls, Model)
        return self.input.cls if is_model else None  # type: ignore[attr-defined]

    @property
    def takes_model(self) -> bool:
        return self.model is not None

    def is_exact_key(self, text: str) -> bool:
        """Return whether a row has this very text as its key, including any spaces or quotes around it."""
        if not self.model or not isinstance(self.model._meta.pk, CharField | TextField):  # noqa: SLF001
            return False
        is_unclear = text != text.strip() or text.startswith(('"', "[")) or self.input.means_none(text)
        rows = self.model._base_manager  # noqa: SLF001
        is_unclear = is_unclear and has_table(self.model)
        return is_unclear and not UNSTORABLE_CHARACTERS.search(text) and rows.filter(pk=text).exists()

    def clean(self, value: Any) -> Any:
        try:
            if self.stored and self.is_kept(value):
                return self.stored.restore(self.parameter, self.declared)
            text = _with_newlines(super().clean(value))
            if self.initial.count("\r\n") == self.initial.count("\n") > 0:  # browsers send all line breaks alike
                text = text.replace("\n", "\r\n")
            if text and self.is_exact_key(text):
                return self._convert(text)
            return self._convert(self.input.to_json(text)) if text.strip() else self._empty_value()
        except InvalidEdit as error:
            raise ValidationError(error.detail) from None
        except (PayloadError, UnclearText) as error:
            raise ValidationError(_as_sentence(str(error).removeprefix(f"{self.parameter.name}: "))) from None

    def _empty_value(self) -> Any:
        if self.parameter.default is not OMITTED or self.is_variadic:
            return OMITTED
        if self.input.is_optional:
            return None
        raise ValidationError(self.error_messages["required"], code="required")

    def _convert(self, value: Any) -> Any:
        if self.is_variadic and not isinstance(
            value, list if self.parameter.kind is Parameter.VAR_POSITIONAL else dict
        ):
            raise ValidationError(str(self.input.hint))
        converted, previous = convert_argument(value, self.parameter, self.annotation, self.stored), None
        with suppress(InvalidEdit):  # the stored value no longer fits
            previous = self.stored and self.stored.restore(self.parameter, self.declared)
        converted = _with_time_zones(converted, previous)
        self._check(converted)
        return converted


def _with_time_zones(value: Any, previous: Any) -> Any:
    """Return the value with aware times, unless `previous` has only naive ones. The value may be changed in place."""
    old_times: list[datetime] = []

    def note(part: Any) -> Any:
        if isinstance(part, datetime):
            old_times.append(part)
        return part

    map_parts(previous, note)
    needs_zone = settings.USE_TZ and (isinstance(value, datetime) or {*map(_is_naive, old_times)} != {True})
    return map_parts(value, lambda part: make_aware(part) if needs_zone and _is_naive(part) else part)


def _is_naive(value: object) -> bool:
    return isinstance(value, datetime) and value.tzinfo is None


def _with_newlines(text: str) -> str:
    """Undo the browser's conversion of line breaks."""
    return text.replace("\r\n", "\n").replace("\r", "\n")


def _as_sentence(text: str) -> str:
    """Add a period, and a capital letter unless the text starts with a name such as `lines[2].price`."""
    return _with_period(capfirst(text) or "" if text.partition(" ")[0].isalpha() else text)


def _with_period(text: str) -> str:
    return text if not text or text.endswith((".", "?", "!")) else f"{text}."


class ArgumentsForm(forms.Form):
    """The arguments for a call of `task`.

    In a template, a field hides the form's attribute of the same name. So the attributes that templates use have names
    that a parameter is unlikely to have.

    Args:
        stored: the call that is being edited, if any.
        chooser: the user, who can choose only the rows that the admin shows them.
    """

    prefix = "argument"

    def __init__(
        self, task: Any, data: Any = None, stored: StoredCall | None = None, chooser: Chooser | None = None
    ) -> None:
        super().__init__(data)
        self.task, self.stored, self.function_docstring = task, stored, describe(task)
        annotations = annotations_of(task)
        self.argument_fields = {
            parameter.name: ArgumentField(
                parameter,
                annotations.of_parameter(parameter.name),
                stored.arguments.get(parameter.name) if stored else None,
                self.function_docstring.parameters[parameter.name],
                partial(check_rows, chooser=chooser, stored=stored),
                is_secret=sensitive.is_secret_parameter(task, parameter.name),
            )
            for parameter in parameters.parameters_of(task)
        }
        self.fields.update(self.argument_fields)

    @property
    def form_notices(self) -> Iterator[str]:
        """What the user should know about the arguments that the form cannot take over."""
        for name, argument in self.stored.arguments.items() if self.stored else ():
            if argument.is_result:
                yield _("%s is the result of another task.") % name
        for name in self.stored.results if self.stored else ():
            yield _("%s was the result of another task. Enter its value.") % name
        if self.stored and self.stored.unplaced:
            yield _("The positional arguments no longer match the parameters. Enter them again.")
        elif count := self.stored and self.stored.unmatched:
            message = ngettext(
                "%s argument is left out, because the function no longer takes it.",
                "%s arguments are left out, because the function no longer takes them.",
                count,
            )
            yield message % count

    @property
    def kept(self) -> set[str]:
        """The parameters whose stored arguments are passed again unchanged."""
        return {name for name, field in self.argument_fields.items() if field.is_kept(self[name].data)}

    def bind(self, task: Any) -> Call | None:
        """Return the call of `task`, which is this form's task with other options, or add an error and return None."""
        if not self.is_valid():
            return None
        try:
            [call] = route_input([self._choose_form(task)])
            check_input(call, self.stored.encoded.args if self.stored and "args" in self.kept else ())
            row = build_row(backend_of(call.task), call)
            if self.stored:
                new = StoredCall(self.task, self.task.module_path, row.encoded.text)
                self.stored.check_hidden_values(new, self.kept)
            sensitive.refuse_mask(self.task, row.encoded.args, row.encoded.kwargs)
        except Exception as error:  # noqa: BLE001 - hooks, and the keys of limits and unique tasks, are user code
            self.reject(error)
            return None
        return call

    def _choose_form(self, task: Any) -> Call:
        """Return the call. A new call passes its arguments by position if the project's `REDACT` expects that."""
        call = Call(task, *arrange(task, self.cleaned_data, self.stored.positional_count if self.stored else 0))
        if self.stored or not redaction.is_redacting():
            return call
        by_position = Call(task, *arrange(task, self.cleaned_data, len(self.fields)))
        hidden, hidden_by_position = (
            hidden_parameters(task, encode_call(task, each.args, each.kwargs, max_bytes=2**31))
            for each in (call, by_position)
        )
        return (
            by_position if hidden_by_position is not None and (hidden is None or hidden < hidden_by_position) else call
        )

    def reject(self, error: Exception) -> None:
        """Add the reason why the call was rejected to the form's errors."""
        if isinstance(error, InvalidEdit):
            self.add_error(error.parameter or None, error.detail)
        else:
            self.add_error(None, self.stored.describe_error(error, self.kept) if self.stored else describe_error(error))
