"""A module that calls `sys.exit()` when it is imported."""

import sys

sys.stderr.write("tests.app.exits is imported\n")
sys.exit(5)
