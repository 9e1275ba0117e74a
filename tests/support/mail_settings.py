"""The settings that send mail through the queue. Settings modules import this, so it loads no models."""

from django.core import mail

QUEUED = "django_dhara.mail.EmailBackend"
SMTP = "django.core.mail.backends.smtp.EmailBackend"
LOCMEM = "django.core.mail.backends.locmem.EmailBackend"
HAS_MAILERS = hasattr(mail, "mailers")


def mail_settings(port, wrapped=SMTP, *, has_mailers=HAS_MAILERS, **options):
    """The settings that this version of Django prefers."""
    if not has_mailers:
        shared = {"email_backend": wrapped, **options}
        return {"EMAIL_BACKEND": QUEUED, "EMAIL_HOST": "127.0.0.1", "EMAIL_PORT": port, "DHARA_EMAIL": shared}
    real = {"BACKEND": wrapped, "OPTIONS": {"host": "127.0.0.1", "port": port} if wrapped == SMTP else {}}
    return {"MAILERS": {"default": {"BACKEND": QUEUED, "OPTIONS": {"using": "real", **options}}, "real": real}}
