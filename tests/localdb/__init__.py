"""Tests of the private PostgreSQL server. Each has its own cluster, and uses it from real processes."""
