"""What functions and hooks see of a run."""

from __future__ import annotations

from traceback import format_exception
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from django_dhara.contrib.celery.exceptions import Retry
    from django_dhara.run import context


class Context:
    """`task.request`. In a worker, each header is also an attribute."""

    id: Any = None
    task: str | None = None
    args: Any = None
    kwargs: Any = None
    retries = 0
    headers: dict[str, Any] | None = None
    delivery_info: Any = None
    hostname: str | None = None
    parent_id: str | None = None
    root_id: str | None = None
    timelimit: Any = None
    is_eager = False
    called_directly = True
    # Parts of Celery's message that a row does not have.
    callbacks = chain = chord = correlation_id = errbacks = eta = expires = group = origin = properties = None

    #: The context of django_dhara, in a worker.
    dhara: context.Context | None = None
    #: Set by `retry()` and `replace()`, which take effect even if the function catches their exceptions.
    next_try: Retry | None = None
    next_tries: list[Retry] | None = None
    #: The last `max_retries` that the function has passed to `retry()`. It counts for `autoretry_for`, too.
    own_max_retries: int | None = None
    replaced_by: Any = None

    def __init__(self, *values: Any, **named: Any) -> None:
        self.update(*values, **named)

    def __repr__(self) -> str:
        return f"<Context: {vars(self)!r}>"

    def update(self, *values: Any, **named: Any) -> None:
        vars(self).update(*values, **named)

    def get(self, name: str, default: Any = None) -> Any:
        return getattr(self, name, default)


class ExceptionInfo:
    """The `einfo` of hooks and signals."""

    def __init__(self, exception: BaseException) -> None:
        self.exc_info = self.type, self.exception, self.tb = type(exception), exception, exception.__traceback__

    def __str__(self) -> str:
        return self.traceback

    @property
    def traceback(self) -> str:
        return "".join(format_exception(*self.exc_info))
