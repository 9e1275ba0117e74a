"""Durable steps: tasks that remember how far they got, and that can wait without holding a thread.

A step is a row in `dhara_step`. Each run of a task starts at the top of its function, and a step that already has a
row returns the stored value instead of running again. Rows are found by name, never by position.

A wait is a snooze until the wait's deadline. To end it early, the task's `run_at` is set to the current time. So there
is no additional state, and claims know nothing about steps. A task that wakes up for any other reason finds its row
still open, and snoozes again.

- `records.py` defines a stored step, and the interface of the storage. `store.py` implements it with PostgreSQL.
- `values.py` encodes and restores the values of steps and messages, and `failures.py` their exceptions.
- `messages.py` has `send()`, and `calls.py` links a task to the tasks that it calls.
- `repair.py` forgets a stored failure, for an operator's retry.
- `path.py` keeps a replay on the path of its stored steps. `differences.py` finds how a step differs, and
  `changes.py` holds what an operator may accept.
- `waiting.py` finds the wait at which a task is asleep, and `explain.py` describes it.
- `running/` implements the methods of the context.
- `flows/waits.py` wakes tasks, and `pruning/cleanup.py` deletes the steps of deleted tasks.
"""
