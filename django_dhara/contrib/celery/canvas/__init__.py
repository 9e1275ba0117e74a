"""Signatures and flows (groups, chains and chords).

All tasks of a flow are enqueued at once. The `after` option makes them run in the right order.
"""

from django_dhara.contrib.celery.canvas._flows import chain, chord, enqueue_whole, group
from django_dhara.contrib.celery.canvas._maps import chunks, xmap, xstarmap
from django_dhara.contrib.celery.canvas._signature import Signature, maybe_signature, signature

__all__ = [
    "Signature",
    "chain",
    "chord",
    "chunks",
    "enqueue_whole",
    "group",
    "maybe_signature",
    "maybe_subtask",
    "signature",
    "subtask",
    "xmap",
    "xstarmap",
]

subtask, maybe_subtask = signature, maybe_signature
#: Celery's base classes, which projects import for `isinstance`.
_chain, _chord = chain, chord
