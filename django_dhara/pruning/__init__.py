"""The statements that delete and erase finished tasks. They follow the rules in `lifecycle/__init__.py`.

remove.py        deletes finished tasks, unless they are still needed
old_tasks.py     finds the tasks that are older than the backend's retention
retention.py     erases and deletes the tasks that have `erase` or `keep`
prune_cursor.py  lets the pruner skip the tasks that have a long `keep`
pins.py          protects the dependencies of a new task from deletion until the new task is committed
cleanup.py       deletes the steps and logs of deleted and erased tasks
"""
