"""Integrations with other systems. Each is an app for INSTALLED_APPS and requires that system's Python package."""
