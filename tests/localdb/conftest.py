"""A `lab` per test: a folder of its own, processes that use the server in it, and nothing left afterwards."""

import os
import shutil
import subprocess
import tempfile
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.localdb import ROOT, Lab, leave


def _roomy_memory() -> Path | None:
    """Return the folder kept in memory, if it holds a few clusters: a cluster is a thousand small files."""
    shm = Path("/dev/shm")
    return shm if os.access(shm, os.W_OK) and shutil.disk_usage(shm).free > 1_000_000_000 else None


@contextmanager
def _home():
    folder = Path(tempfile.mkdtemp(prefix="localdb-", dir=_roomy_memory())).resolve()
    folder.chmod(0o711 if ROOT else 0o700)
    yield folder
    shutil.rmtree(folder, ignore_errors=True)


@pytest.fixture
def home():
    """Return an empty folder the server's account can get to; pytest's own tmp_path is closed to it under root."""
    with _home() as folder:
        yield folder


@pytest.fixture(scope="session")
def made_once():
    """Return a cluster that was made and stopped, to copy: initdb is what most tests would spend their time on."""
    with _home() as folder:
        lab = Lab(folder)
        leave(lab.user())
        yield lab.base
        lab.close()


@pytest.fixture
def empty_lab(home):
    """Return a lab where nobody has started anything yet."""
    made = Lab(home)
    yield made
    made.close()


@pytest.fixture
def lab(empty_lab, made_once):
    """Return a lab whose cluster is made, and stopped."""
    subprocess.run(["cp", "-a", made_once, empty_lab.base], check=True)
    return empty_lab


@pytest.fixture
def account(lab):
    """Return the user id the server runs as."""
    found = lab.cluster.place.account()
    return found.pw_uid if found else os.geteuid()
