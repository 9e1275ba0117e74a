"""The log of each run: the records that its function logs, and the output of a management command.

capture.py  passes records and output to the run in whose context they were written
store.py    the statements that write logs
writer.py   holds the lines of each run, decides which logs a worker keeps, and when it writes them

`warn.py` and `warning_store.py` do the same for warnings, which share the table. `effects.py` notices repeated work.

A child process sends each line to its worker at once, so that killing the child loses no lines. These modules in other
packages also belong to the feature:

- `pruning/cleanup.py` deletes the logs of deleted and erased tasks.
- `access/logs.py` reads and redacts logs for the admin and the API.
"""
