"""The settings: `OPTIONS` of a backend, and `DHARA`.

options.py  the options of a backend, with their limits and environment variables
project.py  the setting `DHARA`
routes.py   the option `ROUTES`
"""

from django_dhara.conf.options import (
    OPTIONS,
    Options,
    Problem,
    number,
    parse,
    parsed,
    problems,
    read,
    shown,
    usable,
    variable,
)

__all__ = [
    "OPTIONS",
    "Options",
    "Problem",
    "number",
    "parse",
    "parsed",
    "problems",
    "read",
    "shown",
    "usable",
    "variable",
]
