"""Modules of a shop with libraries for Celery. Tests copy them into its package, and only its processes import them."""
