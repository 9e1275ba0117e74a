"""What the exception that has ended a run says about the services behind the task's breakers."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Protocol

from django_dhara.errors import Retry, SoftTimeout, TaskTimeout
from django_dhara.limits.keys import split_key, split_line
from django_dhara.tasks import registry
from django_dhara.telemetry import log_lines

if TYPE_CHECKING:
    from django_dhara.compat import DjangoTask
    from django_dhara.encoding.masking import Secrets
    from django_dhara.lifecycle import Claim


class Run(Protocol):
    claim: Claim
    task: DjangoTask | None

    @property
    def secrets(self) -> Secrets: ...


def find_causes(run: Run, error: BaseException) -> dict[str, BaseException]:
    """Return the keys for which the error counts, each with the exception in its chain that the breaker lists."""
    limits = getattr(run.task, "limits", ())
    causes = {limit.name: limit.find_error(error, partial(_log_failure, run, limit.name)) for limit in limits}
    keys = split_line(run.claim.line or "")
    return {key: cause for key in keys if (cause := causes.get(split_key(key)[0])) is not None}


def passed_keys(run: Run, snooze: BaseException) -> tuple[str, ...]:
    """Return the task's keys, except those whose errors were being handled when the function snoozed."""
    causes = find_causes(run, snooze)
    return tuple(key for key in split_line(run.claim.line or "") if key not in causes)


def is_expected(run: Run, error: BaseException, key: str, cause: BaseException) -> bool:
    """Return whether the error only means that one key of a breaker with `per` is down, which is not reported.

    A task that times out until it is DEAD may hang for a reason of its own. And an error that was raised in an `except`
    block without `from` may be a bug in that block.
    """
    name, value = split_key(key)
    if not value:
        return False
    if error is not cause:
        return _wraps(error, cause)
    is_last_timeout = type(error) in (TaskTimeout, SoftTimeout) and run.claim.failures + 1 >= run.claim.max_attempts
    is_listed = issubclass(type(error), getattr(registry.breakers.get(name), "classes", ()))
    return is_listed or not is_last_timeout or key in (run.claim.probes or ())


def _wraps(error: BaseException, cause: BaseException) -> bool:
    """Return whether only `from`, groups and requests for a retry lead from `error` to `cause`."""
    chain = [error]
    for each in chain:  # the list grows
        is_retry = issubclass(type(each), Retry) or type(each).__name__ == "Retry"  # or Celery's
        found = [vars(BaseException)[name].__get__(each) for name in ("__cause__", "__context__")[: 1 + is_retry]]
        found += (
            vars(BaseExceptionGroup)["exceptions"].__get__(each) if issubclass(type(each), BaseExceptionGroup) else ()
        )
        chain += [other for other in found if other is not None and all(other is not known for known in chain)]
    return any(each is cause for each in chain)


def _log_failure(run: Run, name: str, failure: BaseException) -> None:
    log_lines.BREAKER_PREDICATE_FAILED.log_throttled(name, limit=name, exc_info=run.secrets.mask_value(failure))
