"""The model and the function of W19, which are the same for every contender. The workload creates the table."""

import os

from django.db import models
from django.db.models.functions import Now


class Order(models.Model):
    """An ordinary model. The suite reads `changes` and `changed_by` to see what the workers have done."""

    id = models.BigAutoField(primary_key=True)
    customer = models.CharField(max_length=100)
    email = models.EmailField()
    total = models.DecimalField(max_digits=10, decimal_places=2)
    is_paid = models.BooleanField()
    created_at = models.DateTimeField()
    changes = models.IntegerField()
    changed_by = models.IntegerField(null=True)

    class Meta:
        app_label = "bench"

    def __str__(self):
        return f"Order {self.pk}"

    def count_change(self):
        """Change the instance, without saving it."""
        self.changes += 1
        self.changed_by = os.getpid()


def change(i):
    """Read one row, change it and save it."""
    order = Order.objects.get(pk=i)
    order.count_change()
    order.save()


def change_all(ids):
    """Change these rows with one statement, and store its time in `created_at`."""
    Order.objects.filter(pk__in=ids).update(changes=models.F("changes") + 1, changed_by=os.getpid(), created_at=Now())
