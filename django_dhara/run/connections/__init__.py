"""Watches the connections that functions use. Their state is in `database/connection_state.py`.

isolation.py    decides whether a session may serve another run, and cleans up between two runs
statements.py   sees each statement, and recognizes those that change a session
lost_writes.py  decides the outcome of a run that has left a transaction open
"""
