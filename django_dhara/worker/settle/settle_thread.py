"""Under heavy load, this thread writes outcomes on its own session while the control loop claims more tasks.

The thread only runs statements. The control loop submits a job, continues with its own work, and processes the results
when the job is done. Errors are raised in the control loop, as if it had run the statement itself. Without this thread,
claiming and settling would alternate, so the worker and the database would each be idle half the time. The thread
costs one connection. W1 drains at 0.78 of its rate without it; see benchmarks/REASONS.md.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, nullcontext
from queue import SimpleQueue
from threading import Thread
from time import monotonic

from django_dhara.database.session import Disconnected, Session
from django_dhara.database.sql import Execute
from django_dhara.lifecycle import SettleResult
from django_dhara.run.threads.executors import FailCallback, start_thread

#: The result for one run, or the error that kept its outcome from being stored.
WriteResult = SettleResult | Exception
Job = Callable[[Execute], Iterable[WriteResult]]

#: If no second session can be opened, the control loop writes all outcomes itself for this many seconds.
SESSION_RETRY_SECONDS = 5.0
#: The thread accepts two jobs, the current one and the next, so that it never has to wait for the control loop.
MAX_JOBS = 2


class SettleThread:
    """A thread that runs jobs one at a time on its own database session.

    Args:
        session: used only by this thread; it is opened for the first job.
        fail: called if the thread crashes.
        redirect_logs: returns a context manager that redirects the thread's log records; see `log_queue.py`.
    """

    def __init__(
        self,
        session: Session,
        wake: Callable[[], None],
        fail: FailCallback,
        redirect_logs: Callable[[], AbstractContextManager[None]] = nullcontext,
    ) -> None:
        self.session, self._wake, self._fail, self._redirect_logs = session, wake, fail, redirect_logs
        self._jobs: SimpleQueue[Job | None] = SimpleQueue()
        self._thread: Thread | None = None
        self._done: deque[tuple[list[WriteResult], BaseException | None]] = deque()
        self._without_session_until = 0.0
        self._pending = 0

    @property
    def is_free(self) -> bool:
        """Whether the thread can accept another job now."""
        return self._pending < MAX_JOBS and monotonic() >= self._without_session_until

    @property
    def has_finished_job(self) -> bool:
        """Whether there is a finished job that `take()` has not returned yet."""
        return bool(self._done)

    def start(self, job: Job) -> None:
        """Add a job. It is called with the session's `execute`, and may yield results before it fails."""
        self._pending += 1
        self._jobs.put(job)
        if self._thread is None:
            self._thread = start_thread("dhara-settle", self._run_thread, self._fail)

    def take(self) -> tuple[list[WriteResult], BaseException | None]:
        """Remove the oldest finished job, and return its results and the error that ended it, if any.

        If there are no results and no error, the thread could not open a session for the job.
        """
        self._pending -= 1
        return self._done.popleft()

    def close(self, seconds: float) -> None:
        """Stop the thread once its jobs are done, waiting at most `seconds`."""
        self._jobs.put(None)
        if self._thread is not None:
            self._thread.join(seconds)

    def _run_thread(self) -> None:
        with self._redirect_logs():
            while (job := self._jobs.get()) is not None:
                results: list[WriteResult] = []
                failure: BaseException | None = None
                try:
                    if self._try_open_session():
                        results.extend(job(self.session.execute))
                except BaseException as error:  # noqa: BLE001  # the control loop handles it
                    failure = error
                self._done.append((results, failure))
                self._wake()
        self.session.close()

    def _try_open_session(self) -> bool:
        try:
            self.session.open()
        except Disconnected:
            self._without_session_until = monotonic() + SESSION_RETRY_SECONDS
            return False
        return True
