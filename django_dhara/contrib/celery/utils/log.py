"""Celery's logger functions. The loggers are configured by Django's LOGGING setting."""

import logging

get_logger = logging.getLogger


def get_task_logger(name: str) -> logging.Logger:
    """Return the named logger as a child of "celery.task", so that handlers configured for Celery tasks still apply."""
    logger, parent = get_logger(name), get_logger("celery.task")
    if logger not in (parent, get_logger("celery"), logging.root):
        logger.parent = parent
    return logger
