"""Modules of a shop that uses Celery libraries. Tests copy them into the shop, and only its processes import them."""
