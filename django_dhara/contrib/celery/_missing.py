"""The public names of Celery that this package does not have, and what to use instead.

Each key is a space-separated list of names. A test compares these tables with the installed Celery.
"""

from __future__ import annotations

_BROKER = (
    "It is part of Celery's broker. In django_dhara the queue is a table: enqueue with delay(), and query "
    "django_dhara.models.Task."
)
_BACKEND = "It is part of Celery's result backend. Results are stored in the task's row: read them with AsyncResult."
_WORKER = (
    "It is part of Celery's worker. Use `manage.py dhara_worker` instead: see its --help, and extend it with "
    "signals such as worker_ready."
)
_BEAT = (
    "It is part of Celery beat. Each worker runs beat_schedule, and django_dhara.schedules.set() changes "
    "schedules at run time. `manage.py dhara_import` moves the rows of django-celery-beat."
)
_EVENTS = "It is part of Celery's events. Use the signals in django_dhara.signals, the admin or `manage.py dhara_top`."
_COMMANDS = "It is part of the `celery` command. Use `manage.py dhara_worker`, dhara_top, dhara_stats or the admin."
_LOADER = "It is part of Celery's startup. Django loads the project: use config_from_object() and CELERY_IMPORTS."
_LOGGING = "Workers use the LOGGING setting. Use Python's logging module, and current_task for the task id."
_SIGNING = "There are no messages to sign. Protect the database with its roles and TLS."
_REPORT = "Use `manage.py dhara_doctor`, and `manage.py diffsettings` for the settings."
_VERSION = "This package is not Celery, so it has no Celery version. Use django_dhara.__version__."
_STAMPS = "Pass the value in headers={...}, and read it from self.request.headers."
_BY_STAMP = "Keep the ids of the tasks, and pass them to app.control.revoke()."
_CURRENT = "Use current_app and current_task. app.set_current() changes the app, and task.push_request() the request."
_HELPER = "It is a helper for Celery's own code. Use Python's standard library or django.utils."
_TESTS = (
    "Tests need no worker: set task_always_eager, or call django_dhara.testing.run_all(), which is also available "
    "as the dhara_run_all fixture."
)
_DECORATOR = "It was also removed in Celery 5. Use @shared_task, and beat_schedule for periodic tasks."
_LINK = "Pass link= to the call, or use a chain or a chord."
_SUBCLASS = "Write a subclass of Task, and pass it as base= or task_cls=."


def _index_by_name(groups: dict[str, str]) -> dict[str, str]:
    return {name: remedy for names, remedy in groups.items() for name in names.split()}


#: Missing modules, keyed by their path relative to `celery`. Submodules of a missing package need no entry, because the
#: import fails at the package.
MODULES = _index_by_name(
    {
        "app.amqp contrib.migrate messaging utils.quorum_queues": _BROKER,
        "app.backends backends.arangodb backends.asynchronous backends.azureblockblob backends.cache "
        "backends.cassandra backends.consul backends.cosmosdbsql backends.couchbase backends.couchdb "
        "backends.database backends.dynamodb backends.elasticsearch backends.filesystem backends.gcs "
        "backends.mongodb backends.redis backends.rpc backends.s3": _BACKEND,
        "app.trace apps concurrency platforms worker.autoscale worker.components worker.consumer worker.control "
        "worker.heartbeat worker.loops worker.pidbox worker.state worker.strategy worker.worker": _WORKER,
        "beat": _BEAT,
        "app.events events": _EVENTS,
        "bin": _COMMANDS,
        "fixups loaders": _LOADER,
        "app.log log": _LOGGING,
        "security": _SIGNING,
        "contrib.pytest contrib.testing": _TESTS,
        "decorators task": _DECORATOR,
        "execute": "Use app.send_task().",
        "app.annotations": _SUBCLASS,
        "app.autoretry": "Set autoretry_for=[...] on the task. It also works as an attribute of a task class.",
        "app.base": "Import Celery from the package itself.",
        "app.builtins": "Use chain, group and chord, which need no tasks of their own. Workers prune old results.",
        "app.defaults app.utils": "Read the settings from app.conf.",
        "app.registry registry": "Use app.tasks, a dict of the tasks by name.",
        "app.routes": "Set task_routes to a dict, a function or a list of them.",
        "contrib.abortable": "Call result.revoke(terminate=True), and let the task check self.request.dhara.canceled.",
        "contrib.rdb": "Run the task with task.apply(), and use breakpoint().",
        "contrib.sphinx": "Document the function of a task with autofunction.",
        "local": "Use django.utils.functional.SimpleLazyObject.",
        "utils.annotations utils.collections utils.deprecated utils.graph utils.iso8601 utils.objects utils.saferepr "
        "utils.static utils.sysinfo utils.term utils.text utils.threads utils.timer2": _HELPER,
        "utils.abstract": "Use the classes Task and Signature.",
        "utils.debug": "The admin shows the memory and the threads of each worker. For details, use tracemalloc.",
        "utils.dispatch.signal": "Import Signal from utils.dispatch.",
        "utils.imports": "Use django.utils.module_loading.import_string or pkgutil.resolve_name.",
        "utils.nodenames": "Use socket.gethostname(). The name of the worker is self.request.hostname.",
        "utils.serialization": "Nothing is pickled here. Use json, and pass the id of any other object.",
    }
)

#: Missing names, grouped by the class or module that has them in Celery.
_NAMES = {
    "celery": {
        "SERIES VERSION VERSION_BANNER __version__ version_info version_info_t": _VERSION,
        "bugreport": _REPORT,
        "maybe_patch_concurrency": "Use dhara_worker --concurrency for threads, and `async def` in Dhara's own tasks.",
        "periodic_task": _DECORATOR,
    },
    "celery._state celery.app": {
        "default_app get_current_worker_task pop_current_task push_current_task set_default_app": _CURRENT,
        "disable_trace enable_trace": _CURRENT,
        "connect_on_app_finalize": "Use app.on_after_finalize.connect.",
        "bugreport": _REPORT,
        "AppPickler": "Import the app where it is needed, or use current_app.",
    },
    "celery.app.control": {"flatten_reply": "Use app.control.inspect(), which returns dicts keyed by worker."},
    "celery.backends.base": {
        "Backend BaseBackend BaseDictBackend BaseKeyValueStoreBackend KeyValueStoreBackend": _BACKEND,
    },
    "celery.bootsteps celery.worker": {"Blueprint WorkController": _WORKER},
    "celery.canvas": {"StampingVisitor": _STAMPS},
    "celery.exceptions": {
        "CeleryCommandException": "Use django.core.management.CommandError.",
        "WorkerShutdown WorkerTerminate": "To stop a worker, drain it in the admin or send it SIGTERM.",
        "reraise": "Use `raise error.with_traceback(traceback)`.",
    },
    "celery.result": {"ResultBase": "Use AsyncResult and ResultSet."},
    "celery.schedules": {"crontab_parser": "Use crontab(minute=text).minute, and likewise for the other fields."},
    "celery.signals": {
        "beat_embedded_init": "Use beat_init.",
        "worker_before_create_process": "Use worker_process_init. Child processes are not forked and inherit nothing.",
        "eventlet_pool_apply eventlet_pool_postshutdown eventlet_pool_preshutdown eventlet_pool_started": (
            "Workers do not use eventlet. Use task_prerun, worker_ready and worker_shutdown."
        ),
    },
    "celery.utils celery.utils.functional": {
        "gen_task_name": "Use app.gen_task_name(name, module).",
        "get_cls_by_name import_from_cwd instantiate": MODULES["utils.imports"],
        "nodename nodesplit": MODULES["utils.nodenames"],
        "worker_direct": "Assign the worker a dedicated queue with dhara_worker --queues.",
        "LRUCache memoize": "Use functools.lru_cache.",
        "lazy maybe_evaluate mlazy": MODULES["local"],
        "fun_accepts_kwargs head_from_fun": "Use inspect.signature.",
        "dictfilter first firstmethod get_full_cls_name mattrgetter maybe padlist regen uniq": _HELPER,
        "LOG_LEVELS": "Use logging.getLevelNamesMapping().",
    },
    "celery.utils.log": {
        "ColorFormatter LoggingProxy get_multiprocessing_logger reset_multiprocessing_logger": _LOGGING,
        "in_sighandler set_in_sighandler": _WORKER,
        "LOG_LEVELS mlevel": "Use logging.getLevelNamesMapping().",
        "base_logger": "Use logging.getLogger('celery').",
    },
    "celery.utils.time": {
        "LocalTimezone adjust_timestamp localize timezone utcoffset": "Use zoneinfo and django.utils.timezone.",
        "add_seconds_to_datetime delta_resolution ffwd subtract_datetimes weekday": "Use datetime and calendar.",
        "remaining": "Use schedule(seconds).remaining_estimate(start).",
    },
    "Celery": {
        "amqp amqp_cls broker_connection connection connection_for_read connection_for_write connection_or_acquire "
        "default_connection default_producer pool producer_or_acquire producer_pool": _BROKER,
        "backend backend_cls": _BACKEND,
        "WorkController clock control_cls use_fast_trace_task user_options": _WORKER,
        "events events_cls": _EVENTS,
        "autofinalize builtin_fixups configured fixups loader_cls prepare_config registry_cls": _LOADER,
        "log_cls": _LOGGING,
        "setup_security": _SIGNING,
        "bugreport": _REPORT,
        "create_task_cls subclass_with_self": _SUBCLASS,
        "add_defaults config_from_cmdline config_from_envvar namespace": "Use config_from_object() or conf.update().",
        "close": "Remove the call: the app has no connections besides Django's.",
        "on_after_fork": "Use the worker_process_init signal.",
        "on_init": "Override __init__.",
        "select_queues": "Use dhara_worker --queues.",
        "set_as_current": _CURRENT,
        "thread_oid": "Use app.oid.",
        "type_checker": "Arguments are checked against the function's signature, unless the task has typing=False.",
        "uses_utc_timezone": "Use app.timezone.",
        "IS_WINDOWS IS_macOS Pickler SYSTEM either": _HELPER,
    },
    "Settings": {
        "add_defaults": "Use conf.setdefault(name, value).",
        "changes copy defaults find_option find_value_for_key first fromkeys get_by_parts humanize iteritems iterkeys "
        "itervalues maps table value_set_for without_defaults": "Use dict(app.conf), which has all settings.",
        "bind_to finalize key_t prefix maybe_warn_deprecated_settings swap_with": _LOADER,
    },
    "Task": {
        "Strategy request_stack start_strategy": _WORKER,
        "backend resultrepr_maxsize store_eager_result store_errors_even_if_ignored": _BACKEND,
        "send_event send_events": _EVENTS,
        "acks_on_failure acks_on_failure_or_timeout acks_on_timeout retry_on_worker_lost": (
            "Use acks_late and reject_on_worker_lost for lost workers, and autoretry_for for failures."
        ),
        "abstract": "A task class is abstract until it is passed to register_task().",
        "add_to_chord": "Use self.replace(group(...)): the body of the chord then waits for all tasks of that group.",
        "add_trail trail": "result.children lists the calls that a task has made.",
        "from_config": _SUBCLASS,
        "OperationalError": "Use django.db.OperationalError: the database is the broker.",
        "shadow_name": "Logs and the admin show the task's name. Put other labels into headers={...}.",
        "signature_from_request subtask_from_request": "Use self.signature(self.request.args, self.request.kwargs).",
    },
    "Context": {
        "as_execution_options": "Read the options from delivery_info, headers, expires and timelimit.",
        "children": "When the task has ended, AsyncResult(id).children lists the calls that it has made.",
        "clear": "Use task.push_request() and pop_request().",
        "logfile loglevel": _LOGGING,
        "stamped_headers stamps": _STAMPS,
        "utc": "Use request.eta and request.expires, which include a UTC offset.",
    },
    "Signature": {
        "stamp stamp_links": _STAMPS,
        "election": _WORKER,
        "prepare_steps run": "Use apply_async() to enqueue a flow, and .tasks to read its steps.",
    },
    "AsyncResult": {
        "app": _CURRENT,
        "on_ready": _LINK,
        "backend supports_native_join": _BACKEND,
        "revoke_by_stamped_headers": _BY_STAMP,
        "build_graph get_leaf graph iterdeps": "Use parent, children and collect().",
        "exists": "Use `result.native is not None`.",
        "maybe_reraise throw": "Use maybe_throw().",
        "queue retries worker": "Use result.native, which has task.queue_name, attempts and worker_ids.",
    },
    "ResultSet": {
        "app": _CURRENT,
        "on_ready": _LINK,
        "backend supports_native_join": _BACKEND,
        "clear discard remove update": "Change the list `results`.",
        "delete": "A group is not stored. forget() deletes its members.",
        "iter_native": "Loop over the members, and call get() on each.",
        "maybe_reraise maybe_throw": "Use get(), or call maybe_throw() on each member.",
        "parent": "Use a GroupResult.",
    },
    "Signal": {"lock sender_receivers_cache use_caching": "Use connect(), disconnect() and has_listeners()."},
    "Control": {
        "Mailbox mailbox election heartbeat": _WORKER,
        "disable_events enable_events": _EVENTS,
        "revoke_by_stamped_headers": _BY_STAMP,
        "time_limit": "Pass time_limit= to the task, or to apply_async().",
    },
    "Inspect": {
        "connection": _BROKER,
        "clock hello": "Workers exchange no messages, and share the clock of the database. Use ping() or revoked().",
        "memdump memsample objgraph": MODULES["utils.debug"],
    },
    "crontab": {"remaining_delta": "Use remaining_estimate(last_run_at)."},
    "BaseSchedule": {"to_local utc_enabled": "Use moment.astimezone(schedule.tz)."},
}
NAMES = {owner: _index_by_name(groups) for owners, groups in _NAMES.items() for owner in owners.split()}

#: Advice for code that reads an unset setting, keyed by the first word of the setting's name. Celery's other settings
#: are None when unset.
SETTINGS = _index_by_name(
    {
        "arangodb azureblockblob cache cassandra cosmosdbsql couchbase database elasticsearch gcs mongodb redis s3": (
            _BACKEND
        ),
        "control": _WORKER,
        "event": _EVENTS,
        "security": _SIGNING,
    }
)
