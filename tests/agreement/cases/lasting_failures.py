from django_dhara import task
from django_dhara.models import Task
from tests.support.polling import until

NOT_WITH = dict.fromkeys(["database", "memory"], "only workers report lasting failures")


@task(max_attempts=6, backoff=0.01)
def broken():
    raise NameError("the typo")


def check(site):
    broken.enqueue()
    worker = site.start()
    until(lambda: Task.objects.get().state == "DEAD")
    assert worker.stop() == 0
    assert worker.log.count("keeps failing with builtins.NameError: the typo") == 1
