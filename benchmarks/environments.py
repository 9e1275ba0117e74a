"""Creates the environment of a contender's driver, and caches it under a name derived from its contents."""

from __future__ import annotations

import hashlib
import os
import shutil
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

from benchmarks.contender import Contender

ROOT = Path(__file__).resolve().parent.parent
_INSTALL_SECONDS = 900
#: Inherited variables that would change what a driver does.
_FOREIGN = ("PG", "DHARA_", "LOCALDB_", "DJANGO_", "PYTHON", "VIRTUAL_ENV", "NODE_", "BENCH_", "CELERY_")


class NotInstalled(Exception):
    """A contender cannot be installed here; the message is one line that says why."""


def prepare(contender: Contender) -> tuple[list[str], dict[str, str]]:
    """Install what is missing; return the driver's command and its environment variables.

    Raises:
        NotInstalled
    """
    variables = {name: value for name, value in os.environ.items() if not name.startswith(_FOREIGN)}
    if contender.ecosystem == "ours":
        earlier = [str(_unpacked(contender.commit))] if contender.commit else []
        variables["PYTHONPATH"] = os.pathsep.join([*earlier, str(ROOT)])
        if not contender.requirements:
            return _command(contender, sys.executable), variables
    folder = _folder(contender)
    if not (folder / "complete").exists():
        _make(contender, folder)
    if contender.ecosystem == "node":
        variables["NODE_PATH"] = str(folder / "node_modules")
        variables["PATH"] = f"{folder / 'node_modules' / '.bin'}{os.pathsep}{variables.get('PATH', '')}"
        return list(contender.driver), variables
    return _command(contender, str(folder / "bin" / "python")), variables


def commit_of(revision: str) -> str:
    """The short id of a commit of this repository.

    Raises:
        ValueError: there is no such commit.
    """
    command = ["git", "rev-parse", "--verify", "--short", "--end-of-options", f"{revision}^{{commit}}"]
    with suppress(OSError, subprocess.CalledProcessError):
        return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True).stdout.strip()
    raise ValueError(f"git knows no commit {revision!r} here; `git log --oneline` lists them")


def _unpacked(commit: str) -> Path:
    """A folder with only the package of that commit. The driver is the same for all commits."""
    folder = _cache() / f"commit-{commit}"
    if not (folder / "complete").exists():
        folder.mkdir(parents=True, exist_ok=True)
        _run(["git", "archive", f"--output={folder / 'package.tar'}", commit, "django_dhara"], ROOT)
        _run(["tar", "-xf", "package.tar"], folder)
        (folder / "complete").touch()
    return folder


def _cache() -> Path:
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "django_dhara-benchmarks"


def _command(contender: Contender, python: str) -> list[str]:
    return [python if word == "{python}" else word for word in contender.driver]


def _folder(contender: Contender) -> Path:
    named = "\n".join([*contender.requirements, *([sys.version] if contender.ecosystem != "node" else [])])
    name = contender.name.split()[0]  # without " at COMMIT", so that all commits share an environment
    return _cache() / f"{name}-{hashlib.sha256(named.encode()).hexdigest()[:10]}"


def _make(contender: Contender, folder: Path) -> None:
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    for command in _npm(contender) if contender.ecosystem == "node" else _pip(contender, folder):
        _run(command, folder)
    (folder / "complete").touch()


def _npm(contender: Contender) -> list[list[str]]:
    return [["npm", "install", "--prefix", ".", "--no-audit", "--no-fund", "--no-save", *contender.requirements]]


def _pip(contender: Contender, folder: Path) -> list[list[str]]:
    python = str(folder / "bin" / "python")
    uv = shutil.which("uv")
    if uv:
        make = [uv, "venv", "--quiet", "--allow-existing", "--python", sys.executable, str(folder)]
        return [make, [uv, "pip", "install", "--quiet", "--python", python, *contender.requirements]]
    make = [sys.executable, "-m", "venv", str(folder)]
    return [make, [python, "-m", "pip", "install", "--quiet", *contender.requirements]]


def _run(command: list[str], folder: Path) -> None:
    try:
        run = subprocess.run(
            command, cwd=folder, capture_output=True, text=True, timeout=_INSTALL_SECONDS, stdin=subprocess.DEVNULL,
            check=False,
        )  # fmt: skip
    except FileNotFoundError:
        raise NotInstalled(f"cannot be installed: no {command[0]} on this machine") from None
    except subprocess.TimeoutExpired:
        raise NotInstalled(f"cannot be installed: {command[0]} took longer than {_INSTALL_SECONDS} s") from None
    if run.returncode:
        said = [line.strip() for line in (run.stderr or run.stdout).splitlines() if line.strip()]
        raise NotInstalled(f"cannot be installed: {' '.join(said[-3:])[:300]}")
