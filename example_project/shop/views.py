"""The shop's pages, on which you order or import products and watch what happens, and the payment webhook."""

import random

from django.contrib import messages
from django.core.signing import BadSignature
from django.http import HttpResponse, HttpResponseBadRequest, HttpResponseNotFound
from django.shortcuts import get_object_or_404, redirect, render
from django.views.decorators.csrf import csrf_exempt
from django.views.decorators.http import require_http_methods, require_POST

from django_dhara.compat import TaskResultDoesNotExist
from django_dhara.models import Task
from example_project.shop import bank, catalog, orders, wholesale
from example_project.shop.models import Order, Product
from example_project.shop.tasks import fulfill, send_receipt

SHOWN = 15
#: The number of pieces in a wholesale order.
PALLET = 100


@require_http_methods(["GET", "POST"])
def front(request):
    """The newest orders with the state of their receipts; a POST places one."""
    if request.method == "POST":
        _order(request)
        return redirect("front")
    newest = list(Order.objects.select_related("product").order_by("-id")[:SHOWN])
    receipts = Task.objects.filter(
        function=send_receipt.module_path, payload__kwargs__order_id__in=[order.pk for order in newest]
    )
    by_order = {task.payload["kwargs"]["order_id"]: task for task in receipts}
    rows = [(order, by_order.get(order.pk)) for order in newest]
    context = {"rows": rows, "wholesale": _wholesale_rows(), "products": Product.objects.order_by("name")}
    return render(request, "shop/front.html", context | {"pallet": PALLET})


def _wholesale_rows():
    """The newest wholesale orders, each with its task and the event that would confirm its payment."""
    ids = Task.objects.filter(function=fulfill.module_path).order_by("-id").values_list("id", flat=True)[:SHOWN]
    results = [fulfill.get_result(str(id_)) for id_ in ids]
    placed = Order.objects.select_related("product").in_bulk([result.args[0].pk for result in results])
    return [(placed[result.args[0].pk], result, bank.paid_event(result.args[0].pk)) for result in results]


def _order(request):
    product = get_object_or_404(Product, name=request.POST.get("product"))
    if "wholesale" in request.POST:
        order = wholesale.place(product, PALLET, "you@example.com")
        messages.success(request, f"Thank you: {order}. A worker charges your card.")
        return
    try:
        order = orders.place(
            product, random.randint(1, 4), "you@example.com", card_works="declined" not in request.POST
        )
    except orders.PaymentDeclined:
        messages.error(request, "Payment declined: neither the order nor its tasks exist.")
    else:
        messages.success(request, f"Thank you: {order}. A worker sends the receipt.")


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
