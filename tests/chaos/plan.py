"""The description of a run, which all its processes read from the environment variable CHAOS."""

import json
import os
from dataclasses import asdict, dataclass
from pathlib import Path


@dataclass(frozen=True)
class Plan:
    """One run of one profile.

    Args:
        seed: fixes the random choices of the enqueuers, the operator and the nemesis, but not their exact timing.
        folder: the folder for the history and the logs.
        plant: the name of a bug in `app/plants.py`, or an empty string.
        lease: the length of a lease in seconds.
        calm: the number of seconds before the first poison tasks.
        smtp_port: the port of the run's mail server, in the mixed profile.
        has_two_shards: whether the mixed profile has a second database.
    """

    profile: str
    seed: int
    folder: str
    plant: str = ""
    lease: float = 2.0
    calm: float = 0.0
    smtp_port: int = 0
    has_two_shards: bool = False

    @classmethod
    def here(cls):
        return cls(**json.loads(os.environ["CHAOS"]))

    @property
    def missing_file(self):
        """The file that lists the occurrences for which a mixed run is being extended, one on each line."""
        return Path(self.folder) / "missing.txt"

    def read_missing(self):
        return self.missing_file.read_text().splitlines() if self.missing_file.exists() else []

    def write_missing(self, names):
        draft = self.missing_file.with_suffix(".new")
        draft.write_text("\n".join(names))
        draft.replace(self.missing_file)

    @property
    def env(self):
        """The environment variables for the processes of the run."""
        return {
            "CHAOS": json.dumps(asdict(self)),
            "DJANGO_SETTINGS_MODULE": "tests.chaos.settings",
            "DHARA_LEASE_SECONDS": self.lease,
            "DHARA_SCHEDULE": 0,  # the shop has a nightly task, which no enqueuer accounts for
        }
