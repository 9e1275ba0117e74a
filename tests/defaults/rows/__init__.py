"""One module for each row of `django_dhara/conf/defaults.py`, with its tasks and a function `check(site)`.

If a row cannot be tried with some of the runners, the module's `NOT_WITH` gives the reason for each of them.
"""
