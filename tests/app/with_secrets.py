"""Tasks that repeat their secrets wherever they can."""

import logging

from django.views.decorators.debug import sensitive_variables

from django_dhara import Breaker, Cancel, Limit, Topic, command, on, task

logger = logging.getLogger("shop")
SIGNED_UP = Topic("secrets.signed_up", keep=3600)
rehearse = command("rehearse", name="rehearse secrets", max_attempts=1)


def fail(text):
    raise ConnectionError(f"https://example.com/?key={text}")


@task(takes_context=True, max_attempts=1)
@sensitive_variables("card")
def leak(context, customer, card, password="", config=None, then="return"):
    text = f"{customer} {card} {password} {config}"
    logger.warning("Charging %s", text, extra={"text": text})
    context.progress({"message": text})
    context.save_checkpoint({"text": text})
    context.step("echo", lambda: text)
    if then == "fail":
        try:
            context.step("call", lambda: fail(text))
        except ConnectionError as error:
            logger.exception("It has failed")
            with context.cleanup():
                context.step("undo", lambda: None)
            raise KeyError(text) from error
    if then == "cancel":
        raise Cancel(text)
    if then == "call":
        context.run("login", log_in.bind(customer, password))
    return {"text": text}


@task(max_attempts=1)
@sensitive_variables("card")
async def leak_async(customer, card):
    fail(card)


@task(limits=[Limit(1, per="api_key", name="secret-keys"), Breaker(ConnectionError, per="api_key")])
def call_provider(customer, api_key):
    fail(api_key)


@task
def log_in(customer, password):
    return password


@on(SIGNED_UP)
@sensitive_variables("card")
def welcome(customer, card, password):
    return card
