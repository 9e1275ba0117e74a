import os

from django_dhara import task

NOT_WITH = dict.fromkeys(["database", "memory"], "run_all() starts no child processes")
LOADED_IN = os.getpid()


@task
def is_fork():
    return os.getpid() != LOADED_IN


def check(site):
    result = is_fork.enqueue()
    site.run(result, DHARA_PROCESSES=1, DHARA_TEST_SETTINGS=f'{{"TASK_MODULES": ["{__name__}"]}}')
    assert result.return_value is True
