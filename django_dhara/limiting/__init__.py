"""How limits and rates are kept. `limits.py` is what users see of it, and `lifecycle/take.py` starts the tasks.

lines.py      the keys of a task; tasks with the same keys wait in one line
rules.py      the limits that the code declares, and which of them are in force
overrides.py  numbers and pauses that people have set
room.py       how many more tasks each key lets start
turns.py      which lines come next
taker.py      a worker's way through all of this
tokens.py     what a running function does: wait for a token, throttle a key
waiter.py     reserves the token that a function waits for, and returns it
explain.py    what a task waits for, in words
"""
