"""System checks find mistakes in the email settings."""

import pytest
from django.core.checks import run_checks

from django_dhara.mail.checks import check_email
from tests.support.mail import run_once, send
from tests.support.mail_settings import HAS_MAILERS, QUEUED

pytestmark = pytest.mark.versions


def test_correct_settings_pass(configure):
    assert list(check_email()) == []
    configure(queue_name="mail")
    assert list(check_email()) == []


@pytest.mark.parametrize(
    ("options", "id_", "text"),
    [
        ({"wrapped": QUEUED}, "dhara.E022", "would be enqueued again"),
        ({"wrapped": "shop.Missing"}, "dhara.E022", "cannot be imported"),
        ({"QUEUE": "mail"}, "dhara.E021", "Did you mean 'queue_name'?"),
        ({"priority": 500}, "dhara.E021", "priority"),
    ],
)
def test_mistakes_are_reported(configure, options, id_, text):
    configure(**options)
    assert any(error.id == id_ and text in error.msg for error in run_checks())


@pytest.mark.skipif(not HAS_MAILERS, reason="needs Django 6.1 or later")
def test_a_mailer_must_name_another_alias(configure, settings):
    settings.DHARA_EMAIL = {"email_backend": "shop.Backend"}
    configure(using=None)
    error, warning = check_email()
    assert (error.id, warning.id) == ("dhara.E022", "dhara.W021")
    assert "The aliases are: 'default', 'real'" in error.msg


@pytest.mark.filterwarnings("ignore::PendingDeprecationWarning", "ignore::DeprecationWarning")
def test_email_backend_works_with_every_version_of_django(db, configure):
    configure(has_mailers=False)
    assert list(check_email()) == []
    send()
    assert run_once().state == "COMPLETED"


@pytest.mark.skipif(not HAS_MAILERS, reason="needs Django 6.1 or later")
@pytest.mark.parametrize(("name", "count"), [("console", 1), ("smtp", 0)])
def test_the_deploy_check_for_a_development_backend_sees_the_wrapped_mailer(configure, name, count):
    configure(wrapped=f"django.core.mail.backends.{name}.EmailBackend")
    assert [error.id for error in run_checks(include_deployment_checks=True)].count("mail.E001") == count
    assert "mail.E001" not in [error.id for error in run_checks()]
