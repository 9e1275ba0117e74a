"""Gives each test a `lab`: its own folder and processes that use the server in it, all cleaned up afterwards."""

import os
import shutil
import subprocess
import tempfile
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.localdb import ROOT, Lab, leave


def _roomy_memory() -> Path | None:
    """Return /dev/shm if it has space for a few clusters. A cluster has about a thousand small files."""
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
    """Return an empty folder that the server's account can access. Under root, it cannot access `tmp_path`."""
    with _home() as folder:
        yield folder


@pytest.fixture(scope="session")
def made_once():
    """Return a stopped cluster for tests to copy, because initdb would otherwise dominate their run time."""
    with _home() as folder:
        lab = Lab(folder)
        leave(lab.user())
        yield lab.base
        lab.close()


@pytest.fixture
def empty_lab(home):
    """Return a lab that has no cluster yet."""
    made = Lab(home)
    yield made
    made.close()


@pytest.fixture
def lab(empty_lab, made_once):
    """Return a lab with an initialized, stopped cluster."""
    subprocess.run(["cp", "-a", made_once, empty_lab.base], check=True)
    return empty_lab


@pytest.fixture
def account(lab):
    """Return the user id the server runs as."""
    found = lab.cluster.place.account()
    return found.pw_uid if found else os.geteuid()
