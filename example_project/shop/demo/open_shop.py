"""`--serve`: runs the site, its admin and a worker, with sample tasks and occasional orders, until Ctrl-C."""

import random
import socket
import time
from contextlib import suppress
from datetime import timedelta

from django.conf import settings
from django.contrib.auth import get_user_model
from django.core.management import CommandError

from django_dhara import cancel
from example_project.shop import orders, tasks, wholesale
from example_project.shop.demo import play
from example_project.shop.demo.crew import Crew
from example_project.shop.demo.screen import Screen
from example_project.shop.demo.stage import NAME
from example_project.shop.models import Order, Product, Receipt

HOST, FIRST_PORT, LAST_PORT = "127.0.0.1", 8000, 8099
USER = PASSWORD = "demo"
#: The number of recipients of the long-running newsletter task, which takes one second for each.
READERS = 1800


def serve(screen: Screen, crew: Crew) -> None:
    """Keep the shop open; a KeyboardInterrupt ends it.

    Raises:
        CommandError: the site or the worker ended.
    """
    login, port, worker = make_login(), start_site(crew), f"{NAME}worker"
    play.start_worker(crew, worker)
    play.wait_for_workers(crew, worker)
    exhibit()
    exhibit_wholesale()
    screen.say()
    screen.say(f"  The shop   http://{HOST}:{port}/")
    screen.say(f"  The admin  http://{HOST}:{port}/admin/   {login}")
    screen.say("  A worker runs, and somebody orders now and then. Ctrl-C ends it all.")
    screen.say("  To try the admin's buttons on: tasks that are running, scheduled, dead and canceled.")
    screen.say("  One wholesale order waits for its payment, and one for a manager. See the shop's page.")
    screen.say()
    while True:
        _one_order()
        _wait(screen, crew, random.uniform(1, 3))


def exhibit() -> None:
    """Enqueue a task for each of the admin's buttons: to cancel, to run now, and to retry."""
    tonight = tasks.send_newsletter.using(run_after=timedelta(hours=8))
    tasks.send_newsletter.enqueue(READERS)
    tonight.enqueue(3)
    cancel(tonight.enqueue(5).id)
    tasks.call_supplier.enqueue("Tea")  # dead within two seconds


def exhibit_wholesale() -> None:
    """Place three wholesale orders: one waits for its payment, one waits for a manager, and one is shipped."""
    product = Product.objects.latest("price")
    too_many = int(tasks.APPROVAL_LIMIT // product.price) + 1
    wholesale.place(product, 10, "cafe@example.com")
    for quantity in (too_many, 10):
        wholesale.confirm_payment(wholesale.place(product, quantity, "hotel@example.com").pk)


def make_login() -> str:
    """Create the superuser demo/demo if DEBUG is on and the name is free. Returns the login hint to print."""
    users = get_user_model().objects
    if users.filter(username=USER).exists():
        return f"login: {USER}, with the password {PASSWORD} unless you changed it"
    if not settings.DEBUG:
        return "login: one of yours (DEBUG is off, so none is made: `manage.py createsuperuser`)"
    users.create_superuser(USER, "demo@example.com", PASSWORD)
    return f"login: {USER}, password: {PASSWORD}"


def start_site(crew: Crew) -> int:
    """Start the site on the first free port from 8000 up, and return that port.

    Raises:
        CommandError: no port is free, or the site has failed for another reason.
    """
    for port in filter(is_free, range(FIRST_PORT, LAST_PORT + 1)):
        address = f"{HOST}:{port}"
        crew.start("site", "runserver", address, "--noreload", "--insecure")  # serves static files without DEBUG, too
        try:
            crew.wait_until(lambda url=f"http://{address}/": url in crew.output("site"))
        except CommandError as error:
            # Another program can take the port while the site is starting.
            if "port is already in use" not in str(error):
                raise
            crew.kill("site")
        else:
            return port
    raise CommandError(f"no port from {FIRST_PORT} to {LAST_PORT} is free.")


def is_free(port: int) -> bool:
    try:
        socket.create_server((HOST, port)).close()
    except OSError:
        return False
    return True


def _one_order() -> None:
    product = random.choice(list(Product.objects.all()))
    with suppress(orders.PaymentDeclined):
        orders.place(product, random.randint(1, 4), "visitor@example.com", card_works=random.random() >= play.DECLINED)


def _wait(screen: Screen, crew: Crew, seconds: float) -> None:
    until = time.monotonic() + seconds
    while time.monotonic() < until:
        crew.check()
        screen.change(f"  {Order.objects.count()} orders, {Receipt.objects.count()} receipts")
        time.sleep(0.5)
