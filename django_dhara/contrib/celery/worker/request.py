"""Exists so that modules which define a custom Celery request class can be imported."""


class Request:
    """A placeholder, since workers do not use request classes. A system check reports tasks that set one."""
