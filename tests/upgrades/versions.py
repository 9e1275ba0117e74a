"""Checks out the previous version from the repository's history, and runs either version."""

import io
import json
import subprocess
import sys
import tarfile
from dataclasses import dataclass
from pathlib import Path

from example_project.localdb.place import PROJECT
from tests.support import processes
from tests.support.processes import Crew, Process

HERE = Path(__file__).parent

NAMES = ("previous", "present")
#: The releases that introduced the table formats 1 to 6. Every later version can read their data.
FIRST, SECOND = "36add36a08f84050d141edcb0ed3b89f2f11345d", "dc274814bf0ff06ebf225cbc724123593a5f24a2"
THIRD, FOURTH = "85bff0d5046156af408a5c31dcaa46144fb182d6", "e9335811054b4ab5c26f6e8910647f8bf17ebe54"
FIFTH, SIXTH = "8c3d7170b1fd278ad9426bb6896dc33e026c6533", "29e731927e655f4d0a7f0c145c1394d10ce5ba4c"
FORMATS = (FIRST, SECOND, THIRD, FOURTH, FIFTH, SIXTH)


class NoHistory(Exception):
    """The previous version's commit is unavailable, as in a shallow clone or a source package."""


def previous():
    """The tag or commit in previous.txt."""
    lines = (HERE / "previous.txt").read_text(encoding="utf-8").splitlines()
    [commit] = [line.strip() for line in lines if line.strip() and not line.startswith("#")]
    return commit


def files_of(commit, folder):
    """Extract the files of `commit` into a folder."""
    archive = subprocess.run(["git", "archive", "--format=tar", commit], cwd=PROJECT, capture_output=True)
    if archive.returncode:
        raise NoHistory(archive.stderr.decode().strip())
    with tarfile.open(fileobj=io.BytesIO(archive.stdout)) as tar:
        tar.extractall(folder, filter="data")


def newest_migration(folder):
    return max(path.stem for path in (folder / "django_dhara/migrations").glob("0*.py"))


@dataclass(frozen=True)
class Version:
    """A version of the code, on one database."""

    name: str
    folder: Path
    database: processes.Database
    logs: Path

    @property
    def _env(self):
        name = self.database.parameters["dbname"]
        return {"DATABASE_URL": processes.url_of(self.database.parameters), "DHARA_TEST_DB": name}

    def crew(self):
        folder = self.logs / self.name
        folder.mkdir(exist_ok=True)
        return Crew(folder, self.database, self.folder, **self._env)

    def migrate(self):
        """Make this version's tables."""
        migrate = self._start("manage.py", "migrate", "--run-syncdb", "-v0")
        assert migrate.ends() == 0, migrate.log

    def enqueue(self, queue):
        """Run enqueuer.py with this version, and return the ids that it prints."""
        return self.run_script("enqueuer.py", queue)

    def run_script(self, name, *arguments):
        """Run a script of this folder with this version, and return the JSON that it prints."""
        enqueuer = self._start(str(HERE / name), *arguments)
        assert enqueuer.ends() == 0, enqueuer.log
        answer = json.loads(enqueuer.log.splitlines()[-1])
        assert Path(answer["code"]).parent.parent == self.folder, "it ran other code than it was to run"
        return answer

    def _start(self, *words):
        log = self.logs / f"{self.name} {len(list(self.logs.iterdir()))}.log"
        return Process([sys.executable, *words], log, self.folder, **self._env)
