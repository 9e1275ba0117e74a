"""The fixtures of the tests with real processes."""

from tests.support.servers import (
    both_start_methods,  # noqa: F401
    crew,  # noqa: F401
    database,  # noqa: F401
    own_cluster,  # noqa: F401
    pair,  # noqa: F401
    pooler,  # noqa: F401
    proxy,  # noqa: F401
    server,  # noqa: F401
    server_crew,  # noqa: F401
)
