"""The mixed profile, M: all capabilities at once, under faults and beside operators.

capabilities/   one module each: its functions, what users do with it, and its rules
catalog.py      the decorators with which these modules register all that
steps.py        the calls of which graphs are made
actor.py        the processes of users and operators
records.py      what functions and users write down
management/     the command that runs as a task
smtp.py         the mail server of a run
tenancy.py      a stand-in for django-tenants
audit.py        a copy of every version of every task, since rows are pruned
evidence.py     what the rules look at
verdict.py      all rules over one run
stage.py        the run itself
    plants.py       bugs that it must find
"""
