"""Imitates Windows, by removing what Python offers only on POSIX systems. Call `remove_posix()` in a new process."""

import asyncio  # noqa: F401 - these choose their implementation by the platform's name, so they are imported first
import multiprocessing.connection  # noqa: F401
import os
import select
import selectors
import signal
import socket
import sys

WINDOWS_SIGNALS = {"SIGABRT", "SIGFPE", "SIGILL", "SIGINT", "SIGSEGV", "SIGTERM", "SIG_DFL", "SIG_IGN"}
POSIX_ONLY = {
    os: "fork register_at_fork killpg getpgid getpgrp setsid setpgid getuid geteuid sysconf sched_getaffinity pwritev "
    "RWF_NOWAIT O_NONBLOCK O_ASYNC WNOHANG wait4 waitid getloadavg tcgetpgrp eventfd memfd_create pipe2",
    select: "poll epoll POLLIN POLLOUT POLLERR POLLHUP PIPE_BUF",
    selectors: "PollSelector EpollSelector",
    signal: "alarm setitimer pthread_kill pthread_sigmask siginterrupt",
    socket: "MSG_DONTWAIT",
}


def remove_posix():
    sys.modules.update(dict.fromkeys(["fcntl", "grp", "pty", "pwd", "resource", "termios", "tty"]))
    selectors.DefaultSelector = selectors.SelectSelector
    for module, names in POSIX_ONLY.items():
        for name in names.split():
            vars(module).pop(name, None)
    for name in {name for name in vars(signal) if name.startswith("SIG")} - WINDOWS_SIGNALS:
        delattr(signal, name)
