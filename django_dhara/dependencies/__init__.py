"""How tasks wait for other tasks. `flows.py` is what users see of it, and `lifecycle/release.py` ends a wait.

    after.py     the value of `using(after=..., when=...)`
    inputs.py    results as arguments
    links.py     the rows that say who waits for whom
    connect.py   the links of new tasks
    pins.py      keep their upstreams until those links are committed
    advance.py   what follows when tasks have ended
    sweep.py     the same for ends that nobody has followed up
    cycles.py    parts that wait for their own step
    watch.py     `result.wait()`
    explain.py   what a task waits for, in words

A task that waits is HELD, and has a link to each upstream. Many upstreams become the *parts* of a set, so that n tasks
after m others need n + m links. What a running task adds with `context.add()` becomes its parts in the same way.

After a task has ended, a statement of its own marks its links, and another one judges their owners. Of two last
upstreams that end at the same moment, the one that is marked later sees both. Nothing is counted, so there is no row
that all of them wait for. This is only the quick way: if a worker dies in between, the sweep does the same.
"""
