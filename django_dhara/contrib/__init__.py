"""Integrations with other systems. Each requires that system's Python package."""
