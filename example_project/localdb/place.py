"""The paths of one private server, and the account that it runs under."""

import hashlib
import os
import re
import sys
from dataclasses import dataclass
from pathlib import Path

from example_project.localdb.errors import LocalDatabaseError

try:
    import pwd
except ImportError:  # Settings must still be importable on Windows; ensure() raises a helpful error there.
    pwd = None

PROJECT = Path(__file__).resolve().parents[2]

#: Where root's servers are stored. The server's account can access this folder, and only root can write to it.
ROOT_HOME = Path("/var/lib/dhara-localdb")

#: The longest socket path that the operating system accepts, in bytes: sun_path without its terminating NUL.
SOCKET_PATH_LIMIT = 107 if sys.platform == "linux" else 103


@dataclass(frozen=True)
class Place:
    """The paths of one cluster. `base` holds them all, except the socket when that path is too long."""

    base: Path
    profile: str
    user: str = "postgres"
    port: int = 5432  # Only part of the socket's name: there is no TCP port.

    @classmethod
    def of(cls, profile: str | None = None) -> "Place":
        """Return the paths for `profile` (default: LOCALDB_PROFILE). LOCALDB_HOME overrides the parent folder."""
        profile = profile or os.environ.get("LOCALDB_PROFILE") or "dev"
        if not re.fullmatch(r"\w[\w.-]{0,39}", profile, re.ASCII):
            raise LocalDatabaseError(f"LOCALDB_PROFILE must be a plain word, not {profile!r}")
        return cls(_home() / profile, profile)

    @property
    def data(self) -> Path:
        return self.base / "data"

    @property
    def half_made(self) -> Path:
        """Return initdb's working folder, which is renamed to `data` once the cluster is complete."""
        return self.base / "data.new"

    @property
    def log(self) -> Path:
        return self.base / "server.log"

    @property
    def pid_file(self) -> Path:
        return self.data / "postmaster.pid"

    @property
    def sockets(self) -> Path:
        """Return the folder of the socket: in `base`, or a short one when a client could not use that path."""
        inside = self.base / "sock"
        return inside if _usable(inside / f".s.PGSQL.{self.port}") else self._short_sockets()

    @property
    def socket(self) -> Path:
        return self.sockets / f".s.PGSQL.{self.port}"

    @property
    def durable(self) -> bool:
        """Return whether a commit must survive a power cut here; test clusters are thrown away."""
        return not self.profile.startswith(("test", "pg"))

    def made_by(self) -> int | None:
        """Return the major version of PostgreSQL that made the cluster, None while there is none."""
        try:
            return int((self.data / "PG_VERSION").read_text())
        except (OSError, ValueError):
            return None

    def account(self):
        """PostgreSQL refuses to run as root, so root gets the passwd entry of another account. Others get None."""
        if not _is_root():
            return None
        if self.data.exists():  # Keep the data's owner, even if a postgres user has been added since.
            return pwd.getpwuid(self.data.stat().st_uid)
        return _first_account("postgres", "nobody")

    def prepare(self) -> None:
        """Create any missing folders, and set the permissions of our own. Other folders are left unchanged."""
        account = self.account()
        make_folder(self.base.parent)
        if account:
            _check_way(account, self.base)
        for folder, owner in ((self.base, None), (self.sockets, account)):
            make_folder(folder)
            _own(folder, 0o700 if owner or not account else 0o711, owner)

    def _short_sockets(self) -> Path:
        # Derive the path only from the base and the user: two processes with different TMPDIR or XDG_RUNTIME_DIR must
        # not look for the same server in different folders.
        short = hashlib.sha256(os.fsencode(self.base)).hexdigest()[:12]
        if _is_root():
            return ROOT_HOME / "sock" / short
        uid = getattr(os, "getuid", int)()  # Windows has no getuid(); it gets a clear error later.
        return Path("/tmp") / f"dhara-localdb-{uid}-{short}"


def _first_account(*names: str):
    for name in names:
        try:
            return pwd.getpwnam(name)
        except KeyError:
            continue
    raise LocalDatabaseError("PostgreSQL does not run as root, and this machine has no user postgres or nobody")


def _home() -> Path:
    chosen = os.environ.get("LOCALDB_HOME")
    if chosen:
        return Path(chosen).resolve()
    if _is_root():
        return ROOT_HOME / hashlib.sha256(os.fsencode(PROJECT)).hexdigest()[:12]
    return PROJECT / ".localdb"


def _is_root() -> bool:
    return hasattr(os, "geteuid") and os.geteuid() == 0


def _usable(socket: Path) -> bool:
    # libpq reads a comma in a host as "several hosts".
    return len(os.fsencode(socket)) <= SOCKET_PATH_LIMIT and "," not in str(socket)


def make_folder(path: Path) -> None:
    """Create a folder and its missing parents: readable by all when running as root, and private otherwise."""
    if path.is_dir():
        return
    make_folder(path.parent)
    path.mkdir(exist_ok=True)
    path.chmod(0o755 if _is_root() else 0o700)


def _check_way(account, base: Path) -> None:
    """Raise if the server's account cannot reach the folder. We never change the permissions of its parents."""
    for folder in base.parents:
        found = folder.stat()
        if not found.st_mode & (0o100 if found.st_uid == account.pw_uid else 0o001):
            raise LocalDatabaseError(
                f"user {account.pw_name} cannot enter {folder}: set LOCALDB_HOME to another folder"
            )


def _own(path: Path, mode: int, account) -> None:
    """Set a folder's owner and mode, which an interrupted run may have missed. Reject another user's folder."""
    found = path.lstat()
    wanted = account.pw_uid if account else os.geteuid()
    # `account` is only set for root. The parent folder is then root's, so no other user created this one.
    if path.is_symlink() or (found.st_uid != wanted and not account):
        raise LocalDatabaseError(f"{path} belongs to somebody else: remove it, or set LOCALDB_HOME to another folder")
    if found.st_uid != wanted:
        os.chown(path, account.pw_uid, account.pw_gid)
    if found.st_mode & 0o777 != mode:
        path.chmod(mode)
