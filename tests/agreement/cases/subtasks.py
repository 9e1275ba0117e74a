from django_dhara import cancel, task
from django_dhara.models import Task

NOT_WITH = {"memory": "cancel() needs the database"}


@task
def part():
    pass


@task(takes_context=True)
def split(context):
    context.add(part.using(run_after=600).bind())


def check(site):
    site.run(result := split.enqueue())
    assert cancel(result) == "canceled"
    assert Task.objects.get(parent_id=result.id).state == "CANCELED"
