"""Finds out whether a process is healthy.

checks.py             the checks of `dhara_health` and of the health endpoint
connection_limits.py  the connections that PostgreSQL allows, and those that a worker may open
heartbeat_file.py     a file that shows probes that the control loop is alive
memory.py             measures the memory of a worker and its children
memory_limits.py      replaces a child that uses too much memory
"""
