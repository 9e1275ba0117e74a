"""The admin's pages of limits."""

from django.contrib.admin.utils import quote

LIST = "/admin/dhara/limit/"


def page_of(limit, verb="change"):
    return f"{LIST}{quote(f'default:{limit}')}/{verb}/"
