import pytest

from tests.support.mail import Server
from tests.support.mail_settings import mail_settings
from tests.support.servers import crew, database  # noqa: F401


@pytest.fixture(scope="package")
def _server():
    server = Server()
    server.controller.start()
    yield server
    server.controller.stop()


@pytest.fixture
def configure(_server, settings):
    """A function that changes the email settings; see `mail_settings`."""

    def configure(*args, **options):
        for name, value in mail_settings(_server.port, *args, **options).items():
            setattr(settings, name, value)

    return configure


@pytest.fixture
def smtp(_server, configure, db):
    """The server to which queued mail is sent."""
    _server.replies, _server.received, _server.refused = {}, [], []
    configure()
    return _server
