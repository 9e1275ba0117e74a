"""The log of each run: the records that its function logs, and the output of a management command.

lines.py    the lines of one run, limited in size
capture.py  passes records and output to the run in whose context they were written
store.py    the statements that write logs

These modules in other packages also belong to the feature:

- `worker/log_writer.py` decides which logs to keep and when to write them. A child process sends each line to its
  worker at once, so that killing the child loses no lines.
- `lifecycle/cleanup.py` deletes the logs of deleted and erased tasks.
- `access/logs.py` reads and redacts logs for the admin and the API.
"""
