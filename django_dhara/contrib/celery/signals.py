"""Celery's signals. An exception from a receiver is logged, and has no other effect."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable
from functools import partial
from typing import Any

from django_dhara.contrib.celery._unmapped import missing_attribute

Receiver = Callable[..., Any]


class Signal:
    """A Celery signal.

    Unlike with Django's signals, `connect` can be used as a decorator. Senders are compared by value rather than by
    identity, because some senders are strings.
    """

    __getattr__ = missing_attribute

    def __init__(
        self, name: str = "", *, providing_args: Iterable[str] | None = None, use_caching: bool = False
    ) -> None:
        self.name, self.providing_args = name, set(providing_args or ())
        self.receivers: dict[tuple[Hashable, Hashable], Receiver] = {}
        #: A hook that is called whenever a receiver is connected. Signals that cost extra queries are disabled at
        #: first, and use this hook to enable themselves.
        self.on_connect: Callable[[], object] = lambda: None

    def connect(
        self,
        receiver: Receiver | None = None,
        sender: Any = None,
        weak: bool = True,
        dispatch_uid: Any = None,
        retry: bool = False,
    ) -> Any:
        """Connect `receiver` for the given sender, or for all senders if `sender` is None.

        `weak` and `retry` are ignored: the reference is always strong, and a call that raises is not retried.
        """
        if receiver is None:
            return partial(self.connect, sender=sender, dispatch_uid=dispatch_uid)
        self.receivers.setdefault((dispatch_uid or receiver, sender), receiver)
        self.on_connect()
        return receiver

    def disconnect(
        self, receiver: Receiver | None = None, sender: Any = None, weak: bool = True, dispatch_uid: Any = None
    ) -> bool:
        return self.receivers.pop((dispatch_uid or receiver, sender), None) is not None

    def has_listeners(self, sender: Any = None) -> bool:
        return bool(self.receivers_for(sender))

    def send(self, sender: Any, **named: Any) -> list[tuple[Receiver, Any]]:
        """Call the receivers, and return a list of (receiver, return value or exception) pairs."""
        return [(receiver, self.call_receiver(receiver, sender, named)) for receiver in self.receivers_for(sender)]

    send_robust = send

    def receivers_for(self, sender: Any) -> list[Receiver]:
        return [
            receiver
            for (_, expected_sender), receiver in list(self.receivers.items())
            if expected_sender in (None, sender)
        ]

    def call_receiver(self, receiver: Receiver, sender: Any, named: dict[str, Any]) -> Any:
        try:
            return receiver(signal=self, sender=sender, **named)
        except Exception as error:  # noqa: BLE001 - project code can raise anything
            from django_dhara.telemetry import log_lines

            log_lines.CELERY_RECEIVER_FAILED.log(receiver=repr(receiver), signal=self.name, exc_info=True)
            return error


# Sent before and after a task is enqueued; see `_publishing`. The sender is the name of the task.
before_task_publish = Signal("before_task_publish")
after_task_publish = Signal("after_task_publish")

# Sent during a run, in the thread that runs the task. The sender is the task.
task_prerun = Signal("task_prerun")
task_success = Signal("task_success")
task_retry = Signal("task_retry")
task_failure = Signal("task_failure")
task_postrun = Signal("task_postrun")

# Sent in the process that cancels a task.
task_revoked = Signal("task_revoked")

# Sent in this order when a worker starts. `beat_init` is included because every worker also runs the schedules.
celeryd_init = Signal("celeryd_init")
worker_init = Signal("worker_init")
celeryd_after_setup = Signal("celeryd_after_setup")
beat_init = Signal("beat_init")
worker_ready = Signal("worker_ready")

# Sent when a worker stops.
worker_shutting_down = Signal("worker_shutting_down")
worker_shutdown = Signal("worker_shutdown")

# Sent in each process that runs tasks: the child processes, or the worker itself if it has none.
worker_process_init = Signal("worker_process_init")
worker_process_shutdown = Signal("worker_process_shutdown")

# These signals are never sent. If one of them has a receiver, a system check reports it and suggests an alternative.
setup_logging = Signal("setup_logging")
after_setup_logger = Signal("after_setup_logger")
after_setup_task_logger = Signal("after_setup_task_logger")
heartbeat_sent = Signal("heartbeat_sent")
task_received = Signal("task_received")
task_rejected = Signal("task_rejected")
task_unknown = Signal("task_unknown")
task_internal_error = Signal("task_internal_error")
