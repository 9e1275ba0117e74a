"""An email backend that sends each message through the queue. See docs/howto/email.md.

backend.py   validates messages and enqueues them
options.py   reads the settings, and finds the wrapped backend
content.py   converts a message to text and back
repeats.py   keeps a retry from repeating the mail of an earlier run
tasks.py     the task functions
delivery.py  passes a message to the wrapped backend, and decides whether a failure is permanent
reports.py   recognizes error reports, which are sent at once
checks.py    the system checks
"""

from typing import TYPE_CHECKING

from django_dhara.lazy import import_on_first_use

if TYPE_CHECKING:
    from django_dhara.mail.backend import EmailBackend

__all__ = ["EmailBackend"]

if not TYPE_CHECKING:  # hidden from type checkers, so that they still report unknown names
    __getattr__ = import_on_first_use(__name__, {"backend": "EmailBackend"})
