"""Workers import the `tasks` module of each app."""

from tests.chaos.mixed import catalog

catalog.load()
