from django.contrib import admin
from django.urls import include, path

from example_project.shop import views

urlpatterns = [
    path("", views.front, name="front"),
    path("import/", views.import_products, name="import_products"),
    path("import/example.csv", views.example_catalog, name="example_catalog"),
    path("play-provider/", views.play_provider, name="play_provider"),
    path("webhooks/payment/", views.payment_webhook, name="payment_webhook"),
    path("admin/", admin.site.urls),
    path("progress/", include("django_dhara.progress.urls")),
    path("dhara/", include("django_dhara.api.urls")),
]
