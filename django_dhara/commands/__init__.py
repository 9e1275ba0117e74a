"""Runs the management commands that a project declares with `command()` as tasks.

definition.py  `command()`, and the function that its tasks run
arguments.py   checks the arguments of a call with the command's own parser
streams.py     captures a command's output and gives it an empty stdin, without affecting other threads
"""

from django_dhara.commands.definition import command

__all__ = ["command"]
