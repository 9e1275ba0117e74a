"""Checks a JSON report of coverage.py: `python -m tests.support.coverage_floors REPORT`."""

import json
import sys
from pathlib import Path

CORE = ("lifecycle", "worker", "run", "maintenance", "pruning", "steps", "flows", "limits", "access")
#: The percentage of its lines and branches that the tests must reach in each folder.
FLOORS = {f"django_dhara/{folder}/": 95 for folder in CORE} | {"django_dhara/": 90}
#: Files that count for a folder although they are in another one.
ALSO = {"django_dhara/limits/": ("django_dhara/tasks/limits.py", "django_dhara/tasks/limit_keys.py")}


def percentage(report, folder):
    paths = (folder, *ALSO.get(folder, ()))
    files = [file["summary"] for name, file in report["files"].items() if name.startswith(paths)]
    covered = sum(file["covered_lines"] + file["covered_branches"] for file in files)
    return 100 * covered / sum(file["num_statements"] + file["num_branches"] for file in files) if covered else 0.0


def check(report):
    """Print the figure of each folder, and return the folders that are below their floor."""
    figures = {folder: percentage(report, folder) for folder in FLOORS}
    for folder, figure in figures.items():
        print(f"{folder:24} {figure:.1f} % (at least {FLOORS[folder]} %)")
    return [folder for folder, figure in figures.items() if figure < FLOORS[folder]]


if __name__ == "__main__" and (folders := check(json.loads(Path(sys.argv[1]).read_text()))):
    sys.exit(f"The coverage is too low in {', '.join(folders)}.")
