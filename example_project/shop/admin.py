from django.contrib import admin, messages

from django_dhara.admin import task_action, tasks_link
from django_dhara.compat import TaskResultDoesNotExist
from example_project.shop import wholesale
from example_project.shop.models import Order, Product, Receipt
from example_project.shop.tasks import APPROVAL_LIMIT, reorder


class ToLookAt(admin.ModelAdmin):
    """A read-only admin: orders must be placed through the shop, so that their tasks are enqueued."""

    ordering = ("-id",)

    def has_add_permission(self, request):
        return False

    def has_change_permission(self, request, obj=None):
        return False

    def has_delete_permission(self, request, obj=None):
        return False


@admin.register(Product)
class ProductAdmin(ToLookAt):
    list_display = ("name", "price", "reordered", tasks_link)
    actions = (task_action(reorder, kwargs={"pieces": 10}, permissions=["reorder"]),)

    def has_reorder_permission(self, request):
        return request.user.has_perm("shop.change_product")


@admin.register(Order)
class OrderAdmin(ToLookAt):
    list_display = ("id", "placed_at", "quantity", "product", "price", "total", "customer", tasks_link)
    list_select_related = ("product",)
    actions = ("approve", "reject")

    def has_answer_permission(self, request):
        return request.user.has_perm("dhara.send_message")

    @admin.action(description="Approve the selected wholesale orders", permissions=["answer"])
    def approve(self, request, queryset):
        for order in queryset:
            self._answer(request, order, is_approved=True)

    @admin.action(description="Reject and refund the selected wholesale orders", permissions=["answer"])
    def reject(self, request, queryset):
        for order in queryset:
            self._answer(request, order, is_approved=False)

    def _answer(self, request, order, *, is_approved):
        try:
            result = wholesale.answer(order.pk, is_approved=is_approved) if order.total > APPROVAL_LIMIT else None
        except TaskResultDoesNotExist:
            result = None
        if result == "sent":
            self.message_user(request, f"Order {order.pk} is {'approved' if is_approved else 'rejected'}.")
        else:
            problem = {None: "needs no approval", "duplicate": "has already been decided"}.get(result, "is closed")
            self.message_user(request, f"Order {order.pk} {problem}.", messages.WARNING)


@admin.register(Receipt)
class ReceiptAdmin(ToLookAt):
    list_display = ("id", "order_id", "sent_at")
