"""Looks after the process in which functions run. These modules know nothing about runs.

background.py      runs a short job on a new thread
stacks.py          shows where a function is
greenlets.py       lets an exception reach a function that waits for another greenlet
output.py          keeps `print()` working when nothing reads the output
stuck_handlers.py  keeps the log going while a log handler hangs
hangup.py          handles SIGHUP and a closed terminal
terminal_mode.py   restores the terminal after a breakpoint
forks.py           resets the signal handlers of a process that a function forks, and ends its pools
lifeline.py        kills other processes when this one ends
"""
