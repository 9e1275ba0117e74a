"""Keeps the leases of a worker's runs.

leases.py                renews the leases and writes the heartbeat
lease_backup.py          renews them while a function blocks the interpreter
lease_backup_process.py  the process that does this
"""
