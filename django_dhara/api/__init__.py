"""The HTTP API: `path("dhara/", include("django_dhara.api.urls"))`. Its endpoints use the public Python API.

urls.py              the module to include: the route and method of each endpoint
routes.py            the handling that all requests share: authentication, body, errors, ETag
service.py           the django-ninja API, and how an endpoint is declared
access.py            authentication with sessions or bearer tokens, and throttling of invalid tokens
decision.py          decides whether a caller may read or change a row
scope.py             selects the backend of a request, checks its parameters, and sets a statement timeout
body.py              reads the request body and parses it as strict JSON
problems.py          turns every error into a problem document (RFC 9457)
schemas.py           request and response schemas
schedule_schemas.py  the schemas for schedules
event_schemas.py     the schemas for events
limit_schemas.py     the schemas for limits
tasks.py             tasks: enqueue, list, show, cancel, retry
enqueue.py           turns a request into a call of a registered function
serializers.py       turns rows into responses
filters.py           turns the filters of a request into a search
bulk.py              cancel, retry or run all tasks that match
logs.py              the logs of a task's runs
flows.py             the flow of a task: count, cancel, retry, delete
warnings.py          the warnings in the response to a retry
limits.py            limits: list, show, override, pause
schedules.py         schedules: list, show, set, pause, run now, remove
events.py            topics and events: list, publish
fleet.py             queues, workers, counts
openapi.py           the OpenAPI schema
page.py, page.js     the page that shows the schema and sends requests
"""

from importlib.util import find_spec

from django.core.exceptions import ImproperlyConfigured

if find_spec("ninja") is None:
    raise ImproperlyConfigured("django_dhara.api requires django-ninja. Run `pip install django-ninja`.")
