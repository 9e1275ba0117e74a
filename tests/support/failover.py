"""Leads workers to one of several servers."""

from tests.support.processes import url_of


def between(parameters, *others):
    """Leads a worker to several hosts, tried in this order."""
    hosts = ",".join(each["host"] for each in (parameters, *others))
    return {"DATABASE_URL": url_of({**parameters, "host": hosts})}
