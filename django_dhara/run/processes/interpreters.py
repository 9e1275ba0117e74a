"""Starts a new interpreter that loads the project, to become a child process or the preloaded process.

The interpreter either calls `django.setup()` itself, or runs the worker's own script, usually `manage.py`, with the
worker's arguments. `dhara_worker` then notices that its process is a child. Both ways lead to
`management/child_entry.py`.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Literal

from django.conf import settings
from django.db import connections

from django_dhara.tasks import discovery

Role = Literal["child", "preloader"]

#: The last argument but one of such an interpreter. The last one has the values of `spawn()`, as JSON.
MARK = "dhara-child"

#: It imports nothing before the script, which may have to patch modules first. It takes `sys.argv` from the worker,
#: because a project's settings may look for the command's name. In tests, the database names differ from the settings.
_BOOT_SCRIPT = """
import json, runpy, sys
values = json.loads(sys.argv[-1])
sys.path[:], sys.argv[:], script = values["path"], values["argv"], values["script"]
if script.startswith("/"):
    runpy.run_path(script, run_name="__main__")
elif script:
    runpy.run_module(script, run_name="__main__", alter_sys=True)
else:
    import django
    from django.db import connections
    for alias in values["databases"].keys() & connections.settings.keys():
        connections.settings[alias]["NAME"] = values["databases"][alias]
    django.setup()
    from django_dhara.management.child_entry import main
    main()
"""


def find_script() -> str:
    """Return the absolute path or the module that this process is running, or "" if it cannot be run again."""
    main = sys.modules["__main__"]
    if (spec := getattr(main, "__spec__", None)) is not None:
        return "" if spec.name == "__main__" else spec.name  # a folder or an archive has no other name
    path = Path(getattr(main, "__file__", ""))
    return str(path.resolve()) if path.is_file() else ""


def spawn(folder: str | None, descriptors: Sequence[int], role: Role, script: str) -> subprocess.Popen[bytes]:
    """Start an interpreter that inherits the descriptors.

    Args:
        folder: its working directory, or None to inherit it.
        script: a result of `find_script()`.
    """
    values = {
        "role": role,
        "script": script,
        "descriptors": descriptors,
        "path": sys.path,
        "argv": sys.argv,
        "databases": {alias: connections.settings[alias]["NAME"] for alias in connections},
        "modules": discovery.imported_site_modules(),
    }
    warning_options = [f"-W{option}" for option in sys.warnoptions]
    return subprocess.Popen(  # noqa: S603 - our own interpreter
        [sys.executable, *warning_options, "-c", _BOOT_SCRIPT, MARK, json.dumps(values, default=str)],
        env=os.environ | ({"DJANGO_SETTINGS_MODULE": settings.SETTINGS_MODULE} if settings.SETTINGS_MODULE else {}),
        pass_fds=descriptors,
        stdin=subprocess.DEVNULL,
        cwd=folder if folder and Path(folder).is_dir() else None,
        start_new_session=True,  # Ctrl-C in a terminal must reach only the worker
    )


def received_values() -> dict[str, Any]:
    """Return the values that `spawn()` has passed to this process. They are empty if no worker has started it."""
    return json.loads(sys.orig_argv[-1]) if sys.orig_argv[-2:-1] == [MARK] else {}
