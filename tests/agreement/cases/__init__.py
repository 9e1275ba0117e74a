"""One module for each behavior, with its tasks and a function `check(site)`.

If a case cannot be tried with some of the runners, the module's `NOT_WITH` gives the reason for each of them.
"""
