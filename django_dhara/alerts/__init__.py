"""Tells people when an item of "Needs attention" begins, and when it ends. See docs/howto/alerts.md.

incidents.py  decides when a problem is announced, and when it has ended
watch.py      checks a database for problems, and stores the messages about them
evidence.py   finds the error behind a problem, and how the problem has ended
outbox.py     delivers the stored messages, and retries them
direct.py     an unhealthy worker's alert about itself, if it cannot be stored
channels.py   sends a message as a signal, by mail or to a webhook
wording.py    the text of a message
web.py        sends requests to a webhook or a heartbeat URL
services.py   starts all of that from a worker's control loop, on other threads
"""
