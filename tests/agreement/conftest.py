from tests.support.servers import crew, database  # noqa: F401
