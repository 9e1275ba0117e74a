"""The parts of `manage.py dhara_demo`.

stage.py      connects to the database, migrates it, and deletes the last demo's data
crew.py       starts, watches, freezes, kills and cleans up the processes
play.py       the scenario: orders come in, a worker is killed, and its tasks run again
report.py     reads the results from the database, and checks them
screen.py     the terminal: events, a progress bar, a table
open_shop.py  --serve: the site, a worker, a customer now and then
"""
