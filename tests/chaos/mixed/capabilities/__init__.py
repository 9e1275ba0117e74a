"""One module for each capability; `catalog.load()` imports them all. tests/chaos/README.md says how to add one."""
