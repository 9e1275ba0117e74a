"""Runs the steps of a task, inside its function.

step_methods.py   the methods of the context, such as `step()` and `sleep()`
steps.py          stores a step, or returns its stored value
host.py           what the steps need from their run
each.py           `context.each()`
called_tasks.py   `context.run()`
pacing.py         waits for a rate, or ends the run until the rate has a token
decision.py       keeps a function from swallowing a refusal
step_failures.py  keeps a replay on the path that an exception has opened
declarations.py   `context.cleanup()` and `context.fallback()`
handling.py       finds the exception that the function is handling
"""
