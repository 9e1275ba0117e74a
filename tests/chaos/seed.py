"""The seed of the chaos runs that pytest starts."""

import os
import random

_GIVEN = os.environ.get("CHAOS_SEED") or "1"
if _GIVEN != "random" and not _GIVEN.isdecimal():
    raise ValueError(f"CHAOS_SEED is {_GIVEN!r}. Use a whole number, or 'random'.")
SEED = random.SystemRandom().randrange(10**6) if _GIVEN == "random" else int(_GIVEN)
