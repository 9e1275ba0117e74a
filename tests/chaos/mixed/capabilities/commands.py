"""Management commands as tasks. Several run at once in a worker, and each must capture only its own output."""

from django_dhara import command, enqueue_many
from tests.chaos.mixed import catalog
from tests.chaos.mixed.catalog import action, occurrence, rule

REPORT = "django_dhara.commands.chaos_report"
catalog.OPTIONS[REPORT], catalog.RAISES[REPORT] = {}, {"SystemExit"}
if catalog.IS_IN_A_RUN:
    report = command("chaos_report", "Report")


@action("user", 1)
def enqueue_commands(user):
    """One of them exits with an error at first. The rule `lost` reports it if that run completes its task."""
    user.made += [user.name() for _ in range(3)]
    with user.maybe_transaction():
        enqueue_many(report.bind(uid=uid, code=code) for uid, code in zip(user.made, (0, 0, 3), strict=True))


def _completions(e):
    return [end for life in e.lives_of(REPORT) for end in life.ends if end.state == "COMPLETED"]


@rule("command")
def the_result_is_the_output_of_the_last_run(e):
    for end in _completions(e):
        if end.result != f"Report {end.kwargs['uid']} {end.lease}\n" * 3:
            yield f"task {end.id} has the output {end.result!r}", e.lives[end.id]


@occurrence("commands completed", 2)
def completed(e):
    return len(_completions(e))
