import pytest

from tests.support.mail import configure, smtp, smtp_server  # noqa: F401
from tests.support.servers import crew, database  # noqa: F401
from tests.support.webhook import Webhook


@pytest.fixture
def webhook():
    server = Webhook()
    yield server
    server.close()
