"""The routes of the HTTP API, as its OpenAPI document describes them."""

import re

from django_dhara.api.openapi import document

DESCRIBED = document("/")
ROUTES = {
    operation["operationId"]: (path, operation)
    for path, methods in DESCRIBED["paths"].items()
    for operation in methods.values()
}


def fields_of(operation):
    schema = operation.get("requestBody", {}).get("content", {}).get("application/json", {}).get("schema", {})
    names = re.findall(r"schemas/(\w+)", str(schema))
    return [field for name in names for field in DESCRIBED["components"]["schemas"][name]["properties"]]
