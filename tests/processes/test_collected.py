"""Real callers collect values of one group, with rollbacks and open transactions, while real workers are killed."""

import json
from statistics import median
from time import monotonic, sleep

import pytest

from django_dhara.conf import Options
from tests.support.polling import until

pytestmark = pytest.mark.thorough

#: As in collecting.py, which this process does not import: its function would make the workers of other tests poll.
GATE = 4501
IMPORT = "from tests.processes import collecting"
WORKER = f"{IMPORT}; from django.core.management import call_command; call_command('dhara_worker')"
DEFAULT_PACE = {"DHARA_POLL_SECONDS": Options().poll_seconds, "DHARA_SWEEP_SECONDS": Options().sweep_seconds}


class Load:
    """Two workers, and the callers of collecting.py."""

    def __init__(self, crew, folder, **env):
        self._crew, self._database, self._folder, self._env = crew, crew.database, folder, env
        self._callers = {}
        self._workers = [self._run(WORKER), self._run(WORKER)]
        until(lambda: all(map(crew.is_ready, self._workers)))

    def _run(self, code):
        return self._crew.run("shell", "-c", code, **self._env)

    def start_callers(self, number, values, seconds):
        """Return once each caller has two open transactions."""
        self._database.rows("SELECT pg_advisory_lock(%s)", GATE)
        each = values // number
        for first in range(0, values, each):
            path = self._folder / f"committed-{first}.json"
            self._callers[path] = self._run(f"{IMPORT}; collecting.call({first}, {each}, {seconds}, '{path}')")
        until(lambda: self._database.clients("wait_event = 'advisory'") == 2 * number)

    def replace_worker(self):
        """Kill the older worker."""
        worker = self._workers.pop(0)
        until(lambda: self._crew.is_ready(worker))
        self._crew.rescue(worker)
        self._workers.append(self._run(WORKER))

    def await_other_values(self):
        for caller in self._callers.values():
            caller.says("only the open transactions are left")
        self._await_tasks()

    def end_open_transactions(self):
        self._database.rows("SELECT pg_advisory_unlock(%s)", GATE)

    def finish(self):
        """Return the time of each value's commit, once all have run."""
        assert [caller.ends() for caller in self._callers.values()] == [0] * len(self._callers)
        self._await_tasks()
        return {value: at for path in self._callers for value, at in json.loads(path.read_text())}

    def _await_tasks(self):
        waiting = "SELECT 1 FROM dhara_collected UNION SELECT 1 FROM dhara_task WHERE state <> 'COMPLETED'"
        until(lambda: not self._database.rows(waiting))


def batches(database):
    """The values of each task, and when its last run started."""
    return database.rows("SELECT payload #> '{kwargs,values}', date_part('epoch', attempted_at) FROM dhara_task")


def check_each_value_has_one_task(database, committed, size):
    lists = [values for values, _ in batches(database)]
    assert sorted(value for values in lists for value in values) == sorted(committed)
    assert max(map(len, lists)) <= size


def test_each_committed_value_is_in_exactly_one_task(crew, database, tmp_path):
    load = Load(crew, tmp_path, SIZE=20, WAIT=0.1)
    load.start_callers(2, values=600, seconds=1.5)
    until(database.states)
    load.replace_worker()
    load.await_other_values()  # an open transaction delays no other value
    load.end_open_transactions()
    load.replace_worker()
    committed = load.finish()
    assert len(committed) == 526
    check_each_value_has_one_task(database, committed, size=20)


def run_at_full_size(crew, folder, *, kills):
    """Four processes collect 50,000 values in 110 s. Eight transactions stay open for the first minute."""
    load = Load(crew, folder, **DEFAULT_PACE)
    load.start_callers(4, values=50_000, seconds=110)
    began = monotonic()
    for second in range(3, 110, 3):
        sleep(max(0, began + second - monotonic()))
        if kills:
            load.replace_worker()
        if second == 60:
            load.end_open_transactions()
    return load.finish()


@pytest.mark.slow
@pytest.mark.timeout(400)
def test_no_value_of_50000_is_lost_or_repeated_while_workers_are_killed(crew, database, tmp_path):
    committed = run_at_full_size(crew, tmp_path, kills=True)
    tasks, lost = database.rows("SELECT count(*), count(*) FILTER (WHERE lease > 1) FROM dhara_task")[0]
    seconds = max(committed.values()) - min(committed.values())
    print(f"{len(committed)} values committed in {seconds:.0f} s, {tasks} tasks, {lost} of them claimed again")
    check_each_value_has_one_task(database, committed, size=500)


@pytest.mark.slow
@pytest.mark.deadline
@pytest.mark.timeout(400)
def test_50000_values_need_few_runs_and_wait_briefly(crew, database, tmp_path):
    committed = run_at_full_size(crew, tmp_path, kills=False)
    check_each_value_has_one_task(database, committed, size=500)
    runs = database.value("SELECT sum(lease) FROM dhara_task")
    lags = [started - committed[value] for values, started in batches(database) for value in values]
    seconds = max(committed.values()) - min(committed.values())
    print(f"{len(committed)} values in {seconds:.0f} s, {runs} runs, lag p50 {median(lags):.2f}, max {max(lags):.2f}")
    assert seconds <= 120
    assert runs <= 150
    assert max(lags) <= 2 + 2
