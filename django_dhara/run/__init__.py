"""Runs task functions.

One run:

    execution.py         finds the function, calls it, and builds the outcome
    state.py             `Run`, and its reasons to stop
    context.py           the context that a function receives
    stored_steps.py      gives a run its steps
    unstarted.py         detects a call that has not run the function's body
    backoff.py           the delay before a retry; deadlines.py says when it would be too late
    interrupts.py        raises soft timeouts and cancellations in a function; greenlets.py helps it
    timeouts.py          ends a run that has exceeded its timeout
    cutoff.py            ends the statements and transactions of a run that must stop
    isolation.py         cleans up between two runs
    session_changes.py   recognizes statements that change a session
    uncommitted.py       finds out whether an open transaction has writes
    lost_writes.py       decides the outcome of a run that has left a transaction open
    subtasks.py          adds subtasks, and notices if they are repeated
    forks.py             resets the signal handlers of a process that a function forks, and ends its pools
    lifeline.py          kills other processes when this one ends
    output.py            keeps `print()` working when nothing reads the output
    hangup.py            handles SIGHUP and a closed terminal
    terminal_mode.py     restores the terminal after a breakpoint
    thread_safety.py     advises child processes for code that does not work on threads
    stacks.py            shows where a function is

Where it runs:

    executors.py         threads
    async_executor.py    the event loop; sync_threads.py and pace.py serve its `sync_to_async` calls
    connection_bound.py  lets those calls share a bounded number of connections
    process_executor.py  the pool of children
    child_process.py     the worker's side of a child; child_main.py is the other side, and child_gate.py joins them
    shared_child.py      one child for many `async def` suspects; shared_child_main.py is the other side
    child_starter.py     chooses between a fork and a new interpreter; interpreters.py starts the latter
    preloader.py         the process from which children are forked; preloader_main.py is the other side
    fork_safety.py       finds out whether forks are safe, and keeps them from sharing state

Afterward:

    announcements.py     the signals about a run
    signal_thread.py     the thread that calls their receivers
    stuck_handlers.py    keeps the log going while a log handler hangs
"""
