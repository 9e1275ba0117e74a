"""Runs task functions. Each of these five parts imports only those after it:

    processes/    child processes
    threads/      threads and the event loop
    connections/  the database connections that functions use
    this folder   the run itself
    host/         the process's output, signals and stacks

The run itself:

    execution.py      finds the function, calls it, and builds the outcome
    arguments.py      restores the types and instances of the function's arguments
    state.py          `Run`
    context.py        the context that a function receives
    stored_steps.py   gives a run its steps
    hook_transactions.py  enters a hook, which may open a transaction
    subtasks.py       adds subtasks, and notices if they are repeated
    unstarted.py      detects a call that has not run the function's body
    thread_safety.py  advises child processes for code that does not work on threads
    backoff.py        the delay before a retry; deadlines.py says when it would be too late
    announcements.py  the signals about a run that has ended

Stopping it:

    stops.py          the reasons to stop, and the response to each of them in each place
    cutoff.py         ends the run's statements and transactions
    interrupts.py     raises soft timeouts, and CancelledError in plain functions
"""
