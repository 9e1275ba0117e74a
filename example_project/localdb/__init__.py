"""A private PostgreSQL server that starts on first use and stops when the last process that uses it exits.

The folder is a Django database engine (``"ENGINE": "example_project.localdb"``) and a small command
(``python -m example_project.localdb``). It uses the machine's own PostgreSQL binaries, or those from a wheel if there
are none. All the code that starts and stops the server is here:

    place.py     the server's paths, and the account that it runs under
    binaries.py  finding initdb and postgres
    wire.py      checking whether a server responds
    server.py    the lifecycle of one server: ensure, release, stop
    base.py      the engine Django loads
    __main__.py  the command

Importing any of it starts nothing.
"""

from example_project.localdb.place import Place

__all__ = ["database"]


def database(profile: str | None = None, name: str = "dhara") -> dict:
    """Return the DATABASES entry of a private server; the server starts with the first connection, not before.

    ``profile`` selects a separate cluster: "dev" is durable, and names that begin with "test" or "pg" trade durability
    for speed. It defaults to the environment variable LOCALDB_PROFILE, and then to "dev".
    """
    place = Place.of(profile)
    return {
        "ENGINE": "example_project.localdb",
        "NAME": name,
        "USER": place.user,
        "HOST": str(place.sockets),
        "PORT": place.port,
        "LOCALDB_PROFILE": place.profile,
    }
