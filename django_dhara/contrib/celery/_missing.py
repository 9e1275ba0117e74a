"""Lists the public Celery names that this package does not provide, with a suggested alternative for each.

Each key is a space-separated list of names. A test compares these tables with the installed Celery.
"""

from __future__ import annotations

_BROKER_HINT = (
    "It is part of Celery's broker. In django_dhara, the queue is a database table. "
    "Use delay() to enqueue tasks, and django_dhara.models.Task to query them. "
    "The length of a queue is Task.objects.ready().filter(queue='default').count(). "
    "Do not query it in a system check, since those run before `migrate`."
)
_BACKEND_HINT = "It is part of Celery's result backend. Results are stored with the task. Use AsyncResult to read them."
_WORKER_HINT = (
    "It is part of Celery's worker. Use `manage.py dhara_worker` instead. "
    "Run it with --help to see its options, and use signals such as worker_ready to extend it."
)
_BEAT_HINT = (
    "It is part of Celery beat. Workers run the entries in beat_schedule themselves. Use "
    "django_dhara.schedules.set() to change schedules at runtime, and `manage.py dhara_import` to import them from "
    "django-celery-beat."
)
_EVENTS_HINT = (
    "It is part of Celery's event system. Use the signals in django_dhara.signals, the admin or `manage.py dhara_top`."
)
_COMMANDS_HINT = (
    "It is part of the `celery` command. Use `manage.py dhara_worker`, dhara_top, dhara_stats or the admin."
)
_LOADER_HINT = (
    "It is part of Celery's startup code. Use config_from_object() for settings and CELERY_IMPORTS for task modules."
)
_LOGGING_HINT = (
    "Workers use the LOGGING setting. Log with Python's logging module, and get the task id from current_task."
)
_SIGNING_HINT = (
    "django_dhara sends no broker messages, so there is nothing to sign. Secure the database with roles and TLS."
)
_REPORT_HINT = "Use `manage.py dhara_doctor` for diagnostics, and `manage.py diffsettings` to list the settings."
_VERSION_HINT = "This package is not Celery, so it has no Celery version. Use django_dhara.__version__."
_STAMPS_HINT = "Pass the value in headers={...}, and read it from self.request.headers."
_REVOKE_BY_STAMP_HINT = "Store the task ids, and pass them to app.control.revoke()."
_CURRENT_APP_HINT = (
    "Use current_app and current_task. "
    "To change the current app or request, call app.set_current() or task.push_request()."
)
_HELPER_HINT = "It is an internal Celery helper. Use Python's standard library or django.utils."
_TESTS_HINT = (
    "Tests do not need a worker. "
    "Set task_always_eager, or call django_dhara.testing.run_all(), which is also available "
    "as the dhara_run_all fixture."
)
_DECORATOR_HINT = (
    "Celery 5 removed it too. Use @shared_task to define tasks, and beat_schedule to run them periodically."
)
_LINK_HINT = "Pass link= to apply_async(), or use a chain or a chord."
_SUBCLASS_HINT = "Write a subclass of Task, and pass it as base= or task_cls=."


def _index_by_name(groups: dict[str, str]) -> dict[str, str]:
    return {name: remedy for names, remedy in groups.items() for name in names.split()}


#: Missing modules, keyed by their path relative to `celery`. Submodules of a missing package need no entry, because the
#: import fails at the package.
MODULE_HINTS = _index_by_name(
    {
        "app.amqp contrib.migrate messaging utils.quorum_queues": _BROKER_HINT,
        "app.backends backends.arangodb backends.asynchronous backends.azureblockblob backends.cache "
        "backends.cassandra backends.consul backends.cosmosdbsql backends.couchbase backends.couchdb "
        "backends.database backends.dynamodb backends.elasticsearch backends.filesystem backends.gcs "
        "backends.mongodb backends.redis backends.rpc backends.s3": _BACKEND_HINT,
        "app.trace apps concurrency platforms worker.autoscale worker.components worker.consumer worker.control "
        "worker.heartbeat worker.loops worker.pidbox worker.state worker.strategy worker.worker": _WORKER_HINT,
        "beat": _BEAT_HINT,
        "app.events events": _EVENTS_HINT,
        "bin": _COMMANDS_HINT,
        "fixups loaders": _LOADER_HINT,
        "app.log log": _LOGGING_HINT,
        "security": _SIGNING_HINT,
        "contrib.pytest contrib.testing": _TESTS_HINT,
        "decorators task": _DECORATOR_HINT,
        "execute": "Use app.send_task().",
        "app.annotations": _SUBCLASS_HINT,
        "app.autoretry": "Set autoretry_for=[...] on the task. It also works as an attribute of a task class.",
        "app.base": "Import Celery from django_dhara.contrib.celery.",
        "app.builtins": (
            "Use chain, group and chord directly; they do not need built-in tasks. "
            "Workers delete old results automatically."
        ),
        "app.defaults app.utils": "Read the settings from app.conf.",
        "app.registry registry": "Use app.tasks, which maps task names to tasks.",
        "app.routes": "Set task_routes to a dict, a function or a list of them.",
        "contrib.abortable": "Call result.revoke(terminate=True), and have the task check self.request.dhara.canceled.",
        "contrib.rdb": "Run the task with task.apply(), and use breakpoint().",
        "contrib.sphinx": "Use Sphinx's autofunction directive to document the task's function.",
        "local": "Use django.utils.functional.SimpleLazyObject.",
        "utils.annotations utils.collections utils.deprecated utils.graph utils.iso8601 utils.objects utils.saferepr "
        "utils.static utils.sysinfo utils.term utils.text utils.threads utils.timer2": _HELPER_HINT,
        "utils.abstract": "Use the Task and Signature classes.",
        "utils.debug": "The admin shows each worker's memory usage and threads. For details, use tracemalloc.",
        "utils.dispatch.signal": "Import Signal from utils.dispatch.",
        "utils.imports": "Use django.utils.module_loading.import_string or pkgutil.resolve_name.",
        "utils.nodenames": "Use socket.gethostname(). The name of the worker is self.request.hostname.",
        "utils.serialization": "django_dhara does not use pickle. Pass JSON values, and refer to other objects by id.",
    }
)

#: Missing names, grouped by the Celery class or module that defines them.
_GROUPED_ATTRIBUTE_HINTS = {
    "celery": {
        "SERIES VERSION VERSION_BANNER __version__ version_info version_info_t": _VERSION_HINT,
        "bugreport": _REPORT_HINT,
        "maybe_patch_concurrency": (
            "Use dhara_worker --concurrency to run tasks in threads, or write native django_dhara tasks with "
            "`async def`."
        ),
        "periodic_task": _DECORATOR_HINT,
    },
    "celery._state celery.app": {
        "get_current_worker_task": "Use app.current_worker_task.",
        "default_app pop_current_task push_current_task set_default_app": _CURRENT_APP_HINT,
        "_task_stack": "Use current_task. A library that needs this, such as celery-batches, requires Celery's worker.",
        "disable_trace enable_trace": _CURRENT_APP_HINT,
        "connect_on_app_finalize": "Use app.on_after_finalize.connect.",
        "bugreport": _REPORT_HINT,
        "AppPickler": "Import the app where it is needed, or use current_app.",
    },
    "celery.app.control": {"flatten_reply": "Use app.control.inspect(), which returns dicts keyed by worker."},
    "celery.backends.base": {
        "Backend BaseBackend BaseDictBackend BaseKeyValueStoreBackend KeyValueStoreBackend": _BACKEND_HINT,
    },
    "celery.bootsteps celery.worker": {"Blueprint WorkController": _WORKER_HINT},
    "celery.canvas": {"StampingVisitor": _STAMPS_HINT},
    "celery.exceptions": {
        "CeleryCommandException": "Use django.core.management.CommandError.",
        "WorkerShutdown WorkerTerminate": "To stop a worker, drain it in the admin or send it SIGTERM.",
        "reraise": "Use `raise error.with_traceback(traceback)`.",
    },
    "celery.result": {"ResultBase": "Use AsyncResult and ResultSet."},
    "celery.schedules": {
        "crontab_parser": (
            "To parse a field, create a crontab and read its attribute, as in crontab(minute=text).minute."
        )
    },
    "celery.signals": {
        "beat_embedded_init": "Use beat_init.",
        "worker_before_create_process": (
            "Use worker_process_init. Child processes do not inherit the state of the running worker."
        ),
        "eventlet_pool_apply eventlet_pool_postshutdown eventlet_pool_preshutdown eventlet_pool_started": (
            "Workers do not use eventlet. Use task_prerun, worker_ready and worker_shutdown."
        ),
    },
    "celery.utils celery.utils.functional": {
        "gen_task_name": "Use app.gen_task_name(name, module).",
        "get_cls_by_name import_from_cwd instantiate": MODULE_HINTS["utils.imports"],
        "nodename nodesplit": MODULE_HINTS["utils.nodenames"],
        "worker_direct": "Assign the worker a dedicated queue with dhara_worker --queues.",
        "LRUCache memoize": "Use functools.lru_cache.",
        "lazy maybe_evaluate mlazy": MODULE_HINTS["local"],
        "fun_accepts_kwargs head_from_fun": "Use inspect.signature.",
        "dictfilter first firstmethod get_full_cls_name mattrgetter maybe padlist regen uniq": _HELPER_HINT,
        "LOG_LEVELS": "Use logging.getLevelNamesMapping().",
    },
    "celery.utils.log": {
        "ColorFormatter LoggingProxy get_multiprocessing_logger reset_multiprocessing_logger": _LOGGING_HINT,
        "in_sighandler set_in_sighandler": _WORKER_HINT,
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
        "default_connection default_producer pool producer_or_acquire producer_pool": _BROKER_HINT,
        "backend backend_cls": _BACKEND_HINT,
        "WorkController clock control_cls use_fast_trace_task user_options": _WORKER_HINT,
        "events events_cls": _EVENTS_HINT,
        "autofinalize builtin_fixups configured fixups loader_cls prepare_config registry_cls": _LOADER_HINT,
        "log_cls": _LOGGING_HINT,
        "setup_security": _SIGNING_HINT,
        "bugreport": _REPORT_HINT,
        "create_task_cls subclass_with_self": _SUBCLASS_HINT,
        "add_defaults config_from_cmdline config_from_envvar": "Use config_from_object() or conf.update().",
        "close": "Remove the call. The app only uses Django's database connections, so there is nothing to close.",
        "on_after_fork": "Use the worker_process_init signal.",
        "on_init": "Override __init__.",
        "select_queues": "Use dhara_worker --queues.",
        "set_as_current": _CURRENT_APP_HINT,
        "thread_oid": "Use app.oid.",
        "type_checker": "Arguments are checked against the function's signature, unless the task has typing=False.",
        "uses_utc_timezone": "Use app.timezone.",
        "IS_WINDOWS IS_macOS Pickler SYSTEM either": _HELPER_HINT,
    },
    "Settings": {
        "add_defaults": "Use conf.setdefault(name, value).",
        "changes copy defaults find_option find_value_for_key first fromkeys get_by_parts humanize iteritems iterkeys "
        "itervalues maps table value_set_for without_defaults": "Use dict(app.conf), which contains all the settings.",
        "bind_to finalize key_t prefix maybe_warn_deprecated_settings swap_with": _LOADER_HINT,
    },
    "Task": {
        "Strategy request_stack start_strategy": _WORKER_HINT,
        "backend resultrepr_maxsize store_eager_result store_errors_even_if_ignored": _BACKEND_HINT,
        "send_event send_events": _EVENTS_HINT,
        "acks_on_failure acks_on_failure_or_timeout acks_on_timeout retry_on_worker_lost": (
            "Use acks_late and reject_on_worker_lost for lost workers, and autoretry_for to retry after an exception."
        ),
        "abstract": "A task class is abstract until it is passed to register_task().",
        "add_to_chord": "Use self.replace(group(...)). The chord's body then waits for every task in that group.",
        "add_trail": "Use result.children to list the tasks that a task has enqueued.",
        "from_config": _SUBCLASS_HINT,
        "OperationalError": "Use django.db.OperationalError, because the database takes the place of the broker.",
        "shadow_name": "Logs and the admin always show the task's real name. Pass any other label in headers={...}.",
        "signature_from_request subtask_from_request": (
            "To run the task again later with its queue and its chain, raise self.retry(countdown=...). For an "
            "independent call, use self.signature(self.request.args, self.request.kwargs), which has neither."
        ),
    },
    "Context": {
        "as_execution_options": "Read the options from delivery_info, headers, expires and timelimit.",
        "children": "Once the task has finished, use AsyncResult(id).children to list the tasks that it enqueued.",
        "clear": "Use task.push_request() and pop_request().",
        "logfile loglevel": _LOGGING_HINT,
        "argsrepr kwargsrepr": "Use repr(request.args) and repr(request.kwargs).",
        "stamped_headers stamps": _STAMPS_HINT,
        "utc": "Use request.eta and request.expires, which include a UTC offset.",
    },
    "Signature": {
        "stamp stamp_links": _STAMPS_HINT,
        "election": _WORKER_HINT,
        "prepare_steps run": "Use apply_async() to enqueue a flow, and .tasks to read its tasks.",
    },
    "AsyncResult": {
        "app": _CURRENT_APP_HINT,
        "on_ready": _LINK_HINT,
        "backend supports_native_join": _BACKEND_HINT,
        "revoke_by_stamped_headers": _REVOKE_BY_STAMP_HINT,
        "build_graph get_leaf graph iterdeps": "Use parent, children and collect().",
        "exists": "Use `result.native is not None`.",
        "maybe_reraise throw": "Use maybe_throw().",
        "queue retries worker": "Use result.native, which provides task.queue_name, attempts and worker_ids.",
    },
    "ResultSet": {
        "app": _CURRENT_APP_HINT,
        "on_ready": _LINK_HINT,
        "backend supports_native_join": _BACKEND_HINT,
        "clear discard remove update": "Modify the `results` list directly.",
        "delete": "Groups are not stored. Use forget() to delete the tasks in a group.",
        "iter_native": "Loop over the members, and call get() on each.",
        "maybe_reraise maybe_throw": "Use get(), or call maybe_throw() on each member.",
        "parent": "Use a GroupResult.",
    },
    "Signal": {"lock sender_receivers_cache use_caching": "Use connect(), disconnect() and has_listeners()."},
    "Control": {
        "Mailbox mailbox election heartbeat": _WORKER_HINT,
        "disable_events enable_events": _EVENTS_HINT,
        "revoke_by_stamped_headers": _REVOKE_BY_STAMP_HINT,
        "time_limit": "Pass time_limit= to the task, or to apply_async().",
    },
    "Inspect": {
        "connection": _BROKER_HINT,
        "clock hello": (
            "Workers do not exchange messages, and they all use the database's clock. Use ping() or revoked()."
        ),
        "memdump memsample objgraph": MODULE_HINTS["utils.debug"],
    },
    "crontab": {"remaining_delta": "Use remaining_estimate(last_run_at)."},
    "BaseSchedule": {"to_local utc_enabled": "Use moment.astimezone(schedule.tz)."},
}
ATTRIBUTE_HINTS = {
    owner: _index_by_name(groups) for owners, groups in _GROUPED_ATTRIBUTE_HINTS.items() for owner in owners.split()
}

#: Hints for code that reads a setting which has no value, keyed by the first word of the setting's name. Celery
#: settings that are not listed here default to None.
SETTING_HINTS = _index_by_name(
    {
        "arangodb azureblockblob cache cassandra cosmosdbsql couchbase database elasticsearch gcs mongodb redis s3": (
            _BACKEND_HINT
        ),
        "control": _WORKER_HINT,
        "event": _EVENTS_HINT,
        "security": _SIGNING_HINT,
    }
)
