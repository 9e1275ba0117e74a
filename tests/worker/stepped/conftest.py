from tests.support.stepped.world import world  # noqa: F401
