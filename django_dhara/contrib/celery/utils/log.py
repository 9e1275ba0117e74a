"""Loggers. Django's LOGGING decides where they write."""

import logging

get_logger = logging.getLogger


def get_task_logger(name: str) -> logging.Logger:
    """The logger with this name. Its records go to the handlers of "celery.task", as a project's LOGGING expects."""
    logger, parent = get_logger(name), get_logger("celery.task")
    if logger not in (parent, get_logger("celery"), logging.root):
        logger.parent = parent
    return logger
