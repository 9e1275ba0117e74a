"""Infers from a function's source whether an undeclared step is cleanup or a fallback.

This is only for tasks that were enqueued without `DECLARED_CLEANUP`. It is frozen, because those tasks depend on its
answers: do not teach it new cases. `running/declarations.py` is its successor.

unwinding.py  predicts whether an exception that is being handled will end the run
raised.py     predicts which exception a `raise` statement raises
"""
