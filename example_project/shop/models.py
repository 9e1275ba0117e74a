"""A small shop: products, orders, and the receipts that tasks write.

Two constraints that a real shop would have are left out on purpose: a receipt may refer to an order that does not
exist, and an order may have several receipts. That way the demo's counts test Dhara's guarantees, and not the
database's constraints.
"""

from decimal import Decimal

from django.core.validators import MaxLengthValidator, MinValueValidator
from django.db import models
from django.db.models.functions import Now


class Product(models.Model):
    name = models.CharField(unique=True, validators=[MaxLengthValidator(100)])
    price = models.DecimalField(max_digits=8, decimal_places=2, validators=[MinValueValidator(0)])
    reordered = models.IntegerField(db_default=0, help_text="Pieces that were ordered from the supplier.")

    def __str__(self) -> str:
        return self.name


class Order(models.Model):
    product = models.ForeignKey(Product, models.PROTECT)
    product_id: int
    quantity = models.PositiveSmallIntegerField()
    price = models.DecimalField(max_digits=8, decimal_places=2, help_text="Per piece, when the order was placed.")
    customer = models.EmailField()
    placed_at = models.DateTimeField(db_default=Now())

    def __str__(self) -> str:
        return f"order {self.pk}: {self.quantity} x {self.product}"

    def save(self, **kwargs) -> None:
        if self.price is None:
            self.price = self.product.price
        super().save(**kwargs)

    @property
    def total(self) -> Decimal:
        return self.quantity * self.price


class Receipt(models.Model):
    order = models.ForeignKey(Order, models.DO_NOTHING, db_constraint=False)
    sent_at = models.DateTimeField(db_default=Now())

    def __str__(self) -> str:
        return f"receipt for order {self.order_id}"
