"""The settings of a worker that sends mail to a test's server, at a limited rate."""

import os

from django_dhara import Rate
from tests.settings import *  # noqa: F403
from tests.support.mail_settings import mail_settings

globals().update(mail_settings(int(os.environ["SMTP_PORT"])))
DHARA_EMAIL = {"limits": Rate(100, per="mailer")}
