"""The script that a worker executes to restart itself on auto-reload. Its arguments are the original command line.

This script runs `manage.py` (or `-m django`) the way Python would. That lets it catch errors that occur before Django
loads any app, such as a syntax error in the settings. It does not import Django first, because `manage.py` may need to
monkey-patch modules before Django is imported.
"""

import runpy
import sys
from pathlib import Path


def main() -> None:
    started_in = Path.cwd()
    is_module = sys.argv[1] == "-m"
    del sys.argv[: 2 if is_module else 1]
    if not sys.flags.safe_path:
        sys.path[0] = str(started_in if is_module else Path(sys.argv[0]).resolve().parent)
    try:
        if is_module:
            runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
        else:
            runpy.run_path(str(started_in / sys.argv[0]), run_name="__main__")
    except Exception as error:  # noqa: BLE001 - importing a module can raise any exception
        from django_dhara.management.reload import wait_for_fix

        wait_for_fix(error)


if __name__ == "__main__":
    main()
