"""Points workers at several database servers."""

from tests.support.processes import url_of


def between(parameters, *others):
    """The environment for a worker that tries several hosts, in this order."""
    hosts = ",".join(each["host"] for each in (parameters, *others))
    return {"DATABASE_URL": url_of({**parameters, "host": hosts})}
