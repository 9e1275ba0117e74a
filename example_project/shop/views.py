"""The shop's pages, on which you order or import products and watch what happens, and the payment webhook."""

import random

from django import forms
from django.contrib import messages
from django.core.signing import BadSignature
from django.http import HttpResponse, HttpResponseBadRequest, HttpResponseNotFound
from django.shortcuts import redirect, render
from django.views.decorators.csrf import csrf_exempt
from django.views.decorators.http import require_http_methods, require_POST

from django_dhara.compat import TaskResultDoesNotExist
from django_dhara.models import Task
from example_project.shop import bank, catalog, orders, wholesale
from example_project.shop.models import Order, Product
from example_project.shop.tasks import APPROVAL_LIMIT, send_receipt

SHOWN = 15
#: The number of pieces in a wholesale order.
PALLET = 100
#: What each result of `send()` means for a payment.
CONFIRMATIONS = {
    "sent": "The payment is confirmed, and the order's task continues.",
    "duplicate": "This payment was already confirmed, so nothing has changed.",
    "late": "The payment came too late. The order is refunded.",
    "finished": "The order's task has already ended.",
}


class OrderForm(forms.Form):
    product = forms.ModelChoiceField(Product.objects.order_by("name"), empty_label=None)
    declined = forms.BooleanField(required=False)


@require_http_methods(["GET", "POST"])
def front(request):
    """The newest orders with the state of their receipts; a POST places one."""
    form = OrderForm(request.POST if request.method == "POST" else None)
    if form.is_valid():
        _order(request, form.cleaned_data["product"], card_works=not form.cleaned_data["declined"])
        return redirect("front")
    pallets = [(order, result, bank.paid_event(order.pk)) for order, result in wholesale.newest(SHOWN)]
    context = {"form": form, "rows": _orders_with_receipts(), "wholesale": pallets, "pallet": PALLET}
    return render(request, "shop/front.html", context | {"approval_limit": APPROVAL_LIMIT})


def _orders_with_receipts():
    """The newest orders, each with the task that sends its receipt. A payload has the primary key of an instance."""
    newest = list(Order.objects.select_related("product").order_by("-id")[:SHOWN])
    receipts = Task.objects.filter(
        function=send_receipt.module_path, payload__kwargs__order__in=[order.pk for order in newest]
    )
    by_order = {task.payload["kwargs"]["order"]: task for task in receipts.order_by("id")}
    return [(order, by_order.get(order.pk)) for order in newest]


def _order(request, product, *, card_works):
    try:
        if "wholesale" in request.POST:
            order = wholesale.place(product, PALLET, "you@example.com", card_works=card_works)
            messages.success(request, f"Thank you: {order}. A worker charges your card.")
        else:
            order = orders.place(product, random.randint(1, 4), "you@example.com", card_works=card_works)
            messages.success(request, f"Thank you: {order}. A worker sends the receipt.")
    except orders.PaymentDeclined:
        messages.error(request, "Payment declined: neither the order nor its tasks exist.")


@require_http_methods(["GET", "POST"])
def import_products(request):
    """The progress of the visitor's last import; a POST starts one."""
    form = catalog.ImportForm(request.POST, request.FILES) if request.method == "POST" else catalog.ImportForm()
    if form.is_valid():
        request.session["import_id"] = form.start_import().id
        return redirect("import_products")
    return render(request, "shop/import.html", {"form": form, "import_id": request.session.get("import_id")})


def example_catalog(request):
    headers = {"Content-Disposition": 'attachment; filename="products.csv"'}
    return HttpResponse(catalog.EXAMPLE, content_type="text/csv", headers=headers)


@csrf_exempt
@require_POST
def payment_webhook(request):
    """The provider reports that an order is paid. It may do so early, late or twice."""
    try:
        return HttpResponse(wholesale.confirm_payment(bank.read_event(request.POST.get("event", ""))))
    except BadSignature:
        return HttpResponseBadRequest("The event has no valid signature.")
    except TaskResultDoesNotExist:
        return HttpResponseNotFound("There is no such wholesale order.")


@require_POST
def play_provider(request):
    """Call the webhook as the provider would, and tell the visitor what it has answered."""
    answer = payment_webhook(request).text
    messages.info(request, CONFIRMATIONS.get(answer, answer))
    return redirect("front")
