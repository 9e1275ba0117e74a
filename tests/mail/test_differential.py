"""Generated messages arrive the same with and without the queue, over SMTP and in django-anymail's test backend."""

import re
from copy import deepcopy
from datetime import date, datetime
from email.message import MIMEPart
from email.mime.base import MIMEBase
from email.mime.image import MIMEImage

import django
import pytest
from django.core import mail
from django.utils import timezone
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from django_dhara.mail import options
from django_dhara.testing import run_all
from tests.support.effort import examples

pytestmark = [
    pytest.mark.thorough,
    pytest.mark.versions,
    pytest.mark.filterwarnings("ignore:MIMEBase attachments are deprecated"),
]
generated = settings(examples(30), suppress_health_check=list(HealthCheck))

NAMES = st.sampled_from(["a.txt", "Grüße 日本.txt", "a long name " * 9 + ".txt", "x" * 90, 'a "b"; c.txt'])
IDS = st.sampled_from(["<a@example.com>", f"<{'1234567890.' * 8}x@example.com>"])
TEXTS = st.lists(st.sampled_from(["a", "é", "\n", "\r\n", "From me ", ".", "b" * 600]), min_size=1, max_size=5).map(
    "".join
)
ADDRESSES = st.lists(
    st.sampled_from(["a@example.com", '"Doe, Änn" <ann@example.com>', "b@bücher.example"]), min_size=1, max_size=3
)


def a_part(kind, name, content_id, text):
    if kind == "modern" and django.VERSION >= (6, 0):
        (part := MIMEPart()).set_content(text.encode(), "image", "png")
    elif kind == "unencoded":
        (part := MIMEBase("text", "calendar", charset="utf-8")).set_payload(text.encode())
    else:
        part = MIMEImage(text.encode(), "png")
    part.add_header("Content-Disposition", "inline", filename=name)
    part["Content-ID"] = content_id
    return part


MESSAGES = st.builds(
    mail.EmailMultiAlternatives,
    subject=NAMES,
    body=TEXTS,
    from_email=st.just("shop@example.com"),
    to=ADDRESSES,
    bcc=ADDRESSES,
    reply_to=ADDRESSES,
    alternatives=st.lists(st.tuples(TEXTS, st.just("text/html")), max_size=1),
    attachments=st.lists(
        st.builds(a_part, st.sampled_from(["unencoded", "image", "modern"]), NAMES, IDS, TEXTS)
        | st.tuples(NAMES, TEXTS.map(str.encode), st.sampled_from(["text/csv", "application/pdf"])),
        max_size=3,
    ),
)


def send_both_ways(message, zone="UTC"):
    with timezone.override(zone):
        options.wrapped_backend(options.default_mailer()).send_messages([deepcopy(message)])
        message.send()
    assert [result.status for result in run_all()] == ["SUCCESSFUL"]


@generated
@given(message=MESSAGES)
def test_an_smtp_server_receives_the_same_bytes(smtp, message):
    smtp.received.clear()
    send_both_ways(message)
    direct, queued = (
        (each.mail_from, each.rcpt_tos, re.sub(rb"={15}\d+==|\n(Date|Message-ID):\s+.*", b"", each.content))
        for each in smtp.received
    )
    assert queued == direct


@generated
@given(
    message=MESSAGES,
    zone=st.sampled_from(["Asia/Tokyo", timezone.get_fixed_timezone(-210)]),
    send_at=st.sampled_from([datetime(2030, 1, 2, 3), date(2030, 7, 1)]),
    more=st.sampled_from(
        [{}, {"body": None}, {"extra_headers": {"X-Priority": 1}}, {"tags": ["a"], "metadata": {"n": 1}}]
    ),
)
def test_anymail_reads_the_same_values(db, configure, message, zone, send_at, more):
    configure("anymail.backends.test.EmailBackend")
    mail.outbox = []
    vars(message).update(more, send_at=send_at)
    send_both_ways(message, zone)
    direct, queued = (plain(each.anymail_test_params) for each in mail.outbox)
    assert queued == direct


def plain(value):
    """Anymail's own classes cannot be compared."""
    if isinstance(value, dict):
        return {name: plain(each) for name, each in value.items()}
    if isinstance(value, list):
        return [*map(plain, value)]
    if hasattr(value, "content_id"):
        return [getattr(value, name) for name in ("name", "content", "mimetype", "inline", "content_id")]
    return str(value)
