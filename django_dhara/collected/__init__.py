"""Collected calls: `collect()` stores a call, and a worker joins the calls of each group into ordinary tasks.

calls.py    validates a call, and finds its group
values.py   takes a stored list apart into its values, joins them, and leaves out deleted instances
batches.py  decides which values go into which task
store.py    the statements that store calls, and exchange them for tasks
"""
