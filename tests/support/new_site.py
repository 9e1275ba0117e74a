"""Runs code in a new process, after the start of a site that has only the admin and one task."""

import json
import subprocess
import sys
from pathlib import Path

_START = """
import os, sys
sys.path.insert(0, "benchmarks/peers/shared")
os.environ["BENCH_SITE_DATABASE"] = '{"ENGINE": "django.db.backends.postgresql", "NAME": "unused"}'
import new_site
urlpatterns = new_site.urlpatterns
new_site.configure("dhara"), new_site.start("dhara")
"""
_FORKS = """
import json, traceback
_errors = []
for _code in {codes!r}:
    _reader, _writer = os.pipe()
    if not (_pid := os.fork()):
        try:
            exec(_code)
            os._exit(0)
        except BaseException:
            os.write(_writer, traceback.format_exc().encode())
        finally:
            os._exit(1)
    os.close(_writer)
    with open(_reader) as _pipe:
        _error = _pipe.read()
    _status = os.waitpid(_pid, 0)[1]
    _errors.append(f"status {{_status}}: {{_error}}" if _status else None)
print(json.dumps(_errors))
"""


def run_after_start(code):
    """Return what the code prints."""
    return subprocess.check_output([sys.executable, "-c", _START + code], cwd=Path(__file__).parents[2], text=True)


def errors_after_start(codes):
    """Start the site once, and run each piece of code in its own fork. Return an error or None for each."""
    return json.loads(run_after_start(_FORKS.format(codes=list(codes))).splitlines()[-1])
