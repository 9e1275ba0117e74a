from django.contrib import admin
from django.urls import include, path

from example_project.shop import views

urlpatterns = [
    path("", views.front, name="front"),
    path("webhooks/payment/", views.payment_webhook, name="payment_webhook"),
    path("admin/", admin.site.urls),
    path("dhara/", include("django_dhara.api.urls")),
]
