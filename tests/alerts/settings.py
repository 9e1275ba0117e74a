"""The settings of a worker that sends alerts quickly. Its other mail goes through the queue."""

import os

from tests.settings import *  # noqa: F403
from tests.support.mail_settings import mail_settings

globals().update(mail_settings(int(os.environ.get("SMTP_PORT", "0"))))
DHARA = {
    "ALERT_EMAILS": ["ops@example.com"] * ("SMTP_PORT" in os.environ),
    "ALERT_WEBHOOK_URL": os.environ.get("WEBHOOK_URL"),
    "ALERT_SITE_URL": "https://shop.example.com",
    "ALERT_CHECK_SECONDS": 0.3,
    "ALERT_AFTER_SECONDS": 0.5,
    "ALERT_CLEAR_SECONDS": 1,
}
