from tests.support.mail import configure, smtp, smtp_server  # noqa: F401
from tests.support.servers import crew, database  # noqa: F401
