"""`check --deploy --tag celery`, which reads the project's source to find what would fail or differ after the switch.

report.py    chooses the files, applies the rules and builds the messages
module.py    a source file, and what its expressions stand for
names.py     rules for imports, attributes and overridden methods
calls.py     rules for options, results, transactions, schedules and threads
handlers.py  rules for `except` clauses
hooks.py     rules for hooks, receivers of signals, and changes to the request
libraries.py the uses of Celery in installed libraries
overrides.py rules for overrides of apply_async(), and for locks that are taken before a call
pickled.py   the parameters and results of tasks that used pickle
versions.py  rules for code that behaves differently in Celery 5.6 and 5.7
workers.py   rules for how workers are started, and for tasks of other services
"""
