"""Tasks with limits. No worker imports this module before it gets one of them."""

from django_dhara import Limit, Rate, Snooze, Unique, task
from tests.app.tasks import hold, mark

PDF = Limit(2, name="pdf")
LEDGER = Limit(1, per="account", name="ledger", fifo=True)
API = Rate(10, seconds=1, burst=3, per="account", name="api")


@task(limits=PDF)
def render(name="", path="/"):
    return hold.func(name, path)


@task(limits=PDF)
async def preview():
    return "small"


@task(limits=[Limit(3), Limit(1, per="customer")])
def sync(customer, number=0):
    return customer


@task(limits=Limit(per=lambda address: address.partition("@")[2]))
def mail(address):
    mark(address)


@task(limits=[Limit(10), LEDGER])
def book(account, number):
    mark(f"{account} {number}")


@task(limits=LEDGER, priority=5)
def refund(account, number):
    mark(f"{account} {number}")


@task(limits=API)
def call(account):
    mark(account)


@task(limits=[Limit(5), API], takes_context=True, atomic=True)
def be_refused(context, account):
    context.throttle("30")
    raise Snooze(0)


@task(unique=Unique("product"), limits=Limit(1, per="product"))
def reindex(product):
    return product
