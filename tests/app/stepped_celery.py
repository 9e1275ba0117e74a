"""A durable Celery task. Only workers import it, because a declared Celery task would affect other tests' checks."""

from django_dhara.contrib.celery import shared_task
from tests.app.stepped import order


@shared_task(bind=True, autoretry_for=(Exception,))
def from_celery(self):
    return order.func(self.request.dhara)
