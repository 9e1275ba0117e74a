"""Runs management commands as tasks. A project declares them with `command()`.

definition.py  `command()`, and the task function that runs the command
arguments.py   checks the arguments of a call with the command's own parser
streams.py     captures a command's output and gives it an empty stdin, without affecting other threads
"""

from django_dhara.commands.definition import command

__all__ = ["command"]
