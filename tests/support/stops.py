"""How a run ends after a shutdown or a cancel. Both a real worker and the simulations are tested against this."""

from tests.app.stoppable import awork, work, work_once

#: For each event: the function, its reaction, and then its task's state, failures, interruptions and errors.
ENDINGS = {
    "cancel": [
        (work, "returns", ("CANCELED", 1, 0, ["TaskCanceled"])),
        (work, "cooperates", ("CANCELED", 1, 0, ["TaskCanceled"])),
        (work, "fails", ("CANCELED", 1, 0, ["ValueError"])),
        (work, "snoozes", ("CANCELED", 0, 0, [])),
        (work, "adds", ("CANCELED", 1, 0, ["TaskCanceled"])),
        (awork, "returns", ("CANCELED", 1, 0, ["TaskCanceled"])),
    ],
    "shutdown": [
        (work, "returns", ("COMPLETED", 0, 0, [])),
        (work, "cooperates", ("PENDING", 0, 0, [])),
        (work, "fails", ("PENDING", 1, 0, ["ValueError"])),
        (awork, "cooperates", ("PENDING", 0, 0, [])),
    ],
    "interrupt": [
        (work, "hangs", ("PENDING", 0, 1, [])),
        (awork, "hangs", ("PENDING", 0, 1, [])),
        (work_once, "hangs", ("DEAD", 1, 0, ["TaskInterrupted"])),
    ],
}


def ending(state, failures, interrupted, error_classes):
    return state, failures, interrupted, [path.rpartition(".")[2] for path in error_classes]
