"""The life of the worker process itself; see `worker/loop.py`.

private_apis.py  checks Django before the worker starts
reconnect.py     connects and reconnects
prober.py        stops the claims while functions cannot use the database
registration.py  the worker's row in the database
waker.py         wakes the control loop
commands.py      commands to this worker, such as cancel and drain
status_pipe.py   reports the worker's status to the supervisor
stop_signals.py  tells a second signal from a repeat of the first
drain.py         how the worker stops
exit_deadline.py when a stopping worker must have exited
burst.py         when a `--burst` worker exits
admin_mail.py    sends the mail to `ADMINS` in the background
summary.py       statistics, and the summary in the log
log_queue.py     passes log records to the signal thread
"""
