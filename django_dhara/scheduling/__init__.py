"""Schedules: their rows, and the tasks that they start.

    define.py  write the schedules of the code, of the program and of the admin
    owners.py  tell the schedules of the HTTP API from those of the program
    renames.py keep one schedule when a function is renamed
    change.py  pause, resume, run now, remove
    tick.py    take the slots that are due, and insert their tasks
    slots.py   what a task knows of its slot

Any worker ticks; none leads. A slot and its task are written by one statement, and the table of slots has each of them
once.
"""
