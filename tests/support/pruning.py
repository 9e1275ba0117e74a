"""Prunes old tasks as the pruner does, but with any retention."""

from django_dhara.pruning.old_tasks import prune_batch


def prune_old(execute, alias, backend, state, *, limit=1000, **ages):
    """Return the number of deleted tasks."""
    return len(prune_batch(execute, alias, backend, state, limit=limit, **ages).deleted)
