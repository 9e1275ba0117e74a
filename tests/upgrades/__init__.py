"""Tests of upgrades: `dhara_migrate`, and running this version alongside the previous one."""
