"""Commands as tasks. Workers find them only with the settings in `with_commands.py`."""

from django_dhara import command

rehearse = command("rehearse", max_attempts=1)
twice = command("rehearse", "fixed", "--times=2", name="rehearse twice")
closed = command("rehearse", "closed", name="rehearse closed", takes_arguments=False)
