"""The functions that run under faults, and the code that records what their workers do."""
