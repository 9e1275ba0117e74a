"""The one way in which the admin changes something. Each kind of page declares its actions in its own `changes.py`.

action.py       the sequence of permission, confirmation, change, log entry and message
rows.py         an action on one object, or on the selected rows of a list
submissions.py  makes sure that a form takes effect once
"""
