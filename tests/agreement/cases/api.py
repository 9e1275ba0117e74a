from django_dhara import task

NOT_WITH = {"memory": "The HTTP API needs the real backend."}


@task
def purge(dry_run: bool, note: str = None):  # noqa: RUF013 - clients that send null must keep working
    return repr(dry_run)


def check(site):
    from tests.support.api import Api, a_secret  # the worker does not need Django's test client

    api, call = Api(a_secret()), {"type": purge.module_path, "payload": {"dry_run": "false", "note": None}}
    bodies = call, call | {"typed": False}, call | {"typed": True}
    results = [purge.get_result(api.post("/tasks", body).json()["id"]) for body in bodies]
    site.run(*results)
    assert [each.return_value for each in results] == ["False", "'false'", "False"]
