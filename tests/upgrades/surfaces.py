"""The recorded names of each release. Never remove anything from the records.

A record maps each module to its names, and each name to the arguments of a function or the members of a class.

    surface*.json  every name without a leading underscore; `surface.json` is for commit 36add36
    public_*.json  the public names, as `public_names.py` derives them from the release's manual and code
    exports.json   each `__all__` of all these commits
"""

import json
from pathlib import Path


def _read(name):
    return json.loads(Path(__file__).with_name(f"{name}.json").read_text(encoding="utf-8"))


_BEFORE_1_0 = {"36add36": _read("surface"), "dc27481": _read("surface_dc27481"), "85bff0d5": _read("surface_85bff0d5")}
#: All names, including internal ones. The fingerprints of stored errors may contain any of them.
COMPLETE = _BEFORE_1_0 | {"e9335811": _read("surface_e9335811"), "8c3d7170": _read("surface_8c3d7170")}
#: The names that must keep working. A name in an `__all__` counts as public, even if the manual does not mention it.
PROMISED = _BEFORE_1_0 | {
    "e9335811": _read("public_e9335811"),
    "8c3d7170": _read("public_8c3d7170"),
    "exports": {path: dict.fromkeys(names) for path, names in _read("exports").items()},
}
