"""Finds the places in the package that patch other libraries or use their private API, by reading its source.

A use is a file and a name. The name of a patch ends with "=". See tests/repository/test_private_api.py.
"""

import ast
import re
from functools import cache
from importlib import import_module
from pathlib import Path

from django.db import connections
from django.db.models.sql import Query

import django_dhara

PACKAGE = Path(django_dhara.__file__).parent

#: Names with an underscore, and attributes that may be set, that the documentation of Django or Python describes.
DOCUMENTED_NAMES = """
    _meta _state _base_manager _default_manager _asdict _field_defaults _fields _make _replace
    _current_frames _experiments _exit _getframe atexit= name= TASKS=
"""
#: The package's own private names, and its patches of its own objects or of Celery, which is not covered here.
OWN_NAMES = """
    _Cursor _app _awaited _call _commit _dhara_error_message _dhara_has_expired _dhara_message _dhara_wait_seconds
    _dhara_was_signaled _breaker _has_slot _is_counted
    _enqueue_batch _error_message _get_current_object _has_conditions _is_lenient _is_routed _library _lock_class
    _native _native_options _options_without _read_capacities _records _run _scan_from _source _steps_to_run _task
    _task_stack _test _tests _text _wait_seconds
    _bound_in _group _make_key _named _rules _scope _values _warnings _with_layout dhara_is_command=
    __getattr__= __signature__= _app= _source= cancel_coroutine= celery_keywords= on_add= on_connect= row_task= run=
    __class__= __wrapped__= celery_remedy= dhara_expected_errors= is_kept_for_back= model_admin= shared_task=
    is_in_step= on_change= throttle_keys=
"""
#: Files whose calls of `setattr()` only store data, or change the package's own classes.
OWN_SETATTR = """
    admin/readonly.py apps.py contrib/celery/schedules.py encoding/exceptions.py encoding/ordered.py
    telemetry/log_receivers.py
"""
#: The attributes of Django's connection that its documentation describes, or shows in examples.
DOCUMENTED_ON_CONNECTION = """
    alias close connection cursor display_name execute_wrapper features introspection ops schema_editor settings_dict
    vendor
"""
LIBRARIES = ("asgiref", "django", "django_tasks", "ninja", "psycopg", "pydantic")
#: Patterns for the documented things that the package imports from those libraries.
DOCUMENTED_IMPORTS = r"""
    asgiref\.sync\.(async_to_sync|markcoroutinefunction|sync_to_async)
    (django|django_tasks|ninja|psycopg|pydantic)(\.\w+)?
    django\.(apps|conf|dispatch|http|shortcuts|test)\.\w+
    django\.contrib\.(admin|messages)
    django\.contrib\.(admin|auth|postgres)\.\w+
    django\.contrib\.(admin\.exceptions|admin\.models|contenttypes\.models|postgres\.expressions|postgres\.fields)\.\w+
    django\.core\.(checks|exceptions|mail|signing)
    django\.core\.(cache|checks|exceptions|files|paginator|serializers\.json|signals|signing)\.\w+
    django\.core\.mail\.(Email\w+|get_connection|backends\.((base|smtp)\.\w+|console|locmem))
    django\.core\.management(\.base)?\.(BaseCommand|CommandError|call_command)
    django\.db(\.backends\.signals|\.models|\.models\.signals|\.transaction)?\.\w+
    django\.template\.engines
    django\.urls\.get_script_prefix
    django\.db\.backends\.base\.schema\.BaseDatabaseSchemaEditor
    django\.db\.models\.(expressions\.\w+|fields\.json\.KT|functions\.\w+|lookups\.\w+)
    django\.(forms\.widgets|middleware\.csrf|template\.(defaultfilters|loader|response)|views\.decorators\.\w+)\.\w+
    (django\.tasks|django_tasks)(\.backends\.base|\.base|\.exceptions|\.signals)?\.\w+
    django\.urls\.(NoReverseMatch|include|path|re_path|register_converter|reverse)
    django\.utils\.(dateparse|encoding|formats|html|safestring|timezone|translation)(\.\w+)?
    django\.utils\.(cache\.(add_never_cache_headers|patch_vary_headers)|functional\.cached_property)
    django\.utils\.(log\.(AdminEmailHandler|RequireDebug\w+)|module_loading\.import_string)
    ninja\.(errors|parser|renderers|responses)\.\w+
    psycopg\.(adapt|conninfo|pq|rows|sql)\.\w+
    psycopg\.errors\.[A-Z]\w+
"""
#: Modules of the standard library that expose the interpreter's internals.
LOW_LEVEL_MODULES = ("ctypes", "dis")

_PRIVATE = re.compile(r"_[A-Za-z]\w*|__(pydantic_\w+|dataclass_\w+|orig_bases|signature)__")
_LEAVES = (ast.Name, ast.Constant, ast.expr_context, ast.arg, ast.alias)


def find_uses(watched):
    """Return the set of all uses. `watched` has further names to look for, which do not look private."""
    modules = {path.relative_to(PACKAGE).as_posix(): parse(path.read_bytes()) for path in PACKAGE.rglob("*.py")}
    defined = {name for nodes in modules.values() for name in _defined_names(nodes)}
    return {
        (file, name)
        for file, nodes in modules.items()
        for name in [*uses_in(nodes, watched, defined), *_overrides(file, nodes[0])]
        if name != "*=" or file not in OWN_SETATTR.split()
    }


def parse(source):
    """Return the nodes of a module that have children, starting with the module itself."""
    return [node for node in ast.walk(ast.parse(source)) if not isinstance(node, _LEAVES)]


def uses_in(nodes, watched=(), defined=()):
    """Return the names that a module uses. Those in `defined` are the package's own if they are used on `self`."""
    imports = [pair for node in nodes if isinstance(node, ast.Import | ast.ImportFrom) for pair in _imports(node)]
    found = {path for _, path in imports if _is_undocumented(path)}
    imported_names = {name for name, _ in imports}
    for node in nodes:
        if not isinstance(node, ast.Attribute):
            found.update(_patches(node, imported_names))
            found.update(text for text in _strings(node) if text in watched or _PRIVATE.fullmatch(text))
        elif _is_private(node, watched, defined):
            found.add(node.attr)
    return found - {*DOCUMENTED_NAMES.split(), *OWN_NAMES.split()}


def _defined_names(nodes):
    """Yield the attributes that the module's classes define."""
    for node in nodes:
        if isinstance(node, ast.ClassDef):
            yield from filter(None, map(_member_name, node.body))
        elif isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store) and _is_self(node.value):
            yield node.attr


def _member_name(node):
    match node:
        case ast.FunctionDef(name) | ast.AsyncFunctionDef(name) | ast.AnnAssign(ast.Name(name)):
            return name
        case ast.Assign([ast.Name(name)]):
            return name
    return None


def _is_self(node):
    return isinstance(node, ast.Name) and node.id in ("self", "cls")


def _imports(node):
    """Return the local name and the full path of each thing that a statement imports from outside the package."""
    if isinstance(node, ast.Import):
        pairs = [(alias.asname or alias.name.partition(".")[0], alias.name) for alias in node.names]
    else:
        pairs = [(alias.asname or alias.name, f"{node.module}.{alias.name}") for alias in node.names if not node.level]
    return [(name, path) for name, path in pairs if not path.startswith("django_dhara")]


def _is_undocumented(path):
    parts = path.split(".")
    if parts[0] in LOW_LEVEL_MODULES or any(map(_PRIVATE.fullmatch, parts)):
        return True
    return parts[0] in LIBRARIES and not any(re.fullmatch(pattern, path) for pattern in DOCUMENTED_IMPORTS.split())


def _is_private(node, watched, defined):
    if _is_self(node.value) and node.attr in defined:
        return False
    if node.attr in watched or _PRIVATE.fullmatch(node.attr):
        return True
    match node.value:
        case ast.Name("connection") | ast.Subscript(ast.Name("connections")):
            return node.attr not in DOCUMENTED_ON_CONNECTION.split() and node.attr in _connection_attributes()
        case ast.Attribute(attr="query"):
            return hasattr(Query, node.attr)
    return False


@cache
def _connection_attributes():
    return {name for name in dir(connections.create_connection("default")) if not name.startswith("__")}


def _strings(node):
    """Return the strings that may name an attribute: those that are looked up, compared or listed."""
    match node:
        case ast.Call(ast.Name("getattr" | "hasattr" | "setattr" | "delattr"), candidates):
            pass
        case ast.Call(ast.Attribute(attr="__setattr__" | "append" | "get" | "pop"), candidates):
            pass
        case ast.Compare(comparators=candidates) | ast.Tuple(candidates) | ast.List(candidates):
            pass
        case ast.Dict(candidates) | ast.Set(candidates):
            pass
        case ast.Subscript(slice=key):
            candidates = [key]
        case _:
            candidates = []
    return [item.value for item in candidates if isinstance(item, ast.Constant) and isinstance(item.value, str)]


def _patches(node, imports):
    """Return the attributes that a node replaces. If the name is not a literal, it is "*"."""
    match node:
        case ast.Assign(targets, value):
            return [f"{name}=" for target in targets if (name := _patched_name(target, value, imports))]
        case ast.Call(ast.Attribute(attr="wrap"), [_], wrappers) if wrappers:
            return [f"{wrapper.arg}=" for wrapper in wrappers]
        case ast.Call(ast.Attribute(attr="object"), [_, name, *_]):
            return [f"{getattr(name, 'value', '*')}="]
        case ast.Call(ast.Name("setattr"), [owner, name, value]):
            is_patch = isinstance(value, ast.Call | ast.Lambda) or ast.unparse(owner) in imports
            return [f"{getattr(name, 'value', '*')}="] if is_patch else []
    return []


def _patched_name(target, value, imports):
    """An assignment is a patch if it changes something imported, or stores a function on another object."""
    match target:
        case ast.Attribute(owner, name) if not _is_self(owner):
            is_imported = re.match(r"\w*", ast.unparse(owner))[0] in imports
            is_function = re.match(r"lambda\b|partial\(|wrapper$|_\w+$", ast.unparse(value))
            return name if is_imported or is_function else None
        case ast.Subscript(ast.Call(ast.Name("vars")) | ast.Attribute(attr="__dict__"), ast.Constant(name)):
            return name
    return None


def _overrides(file, tree):
    """Yield the private attributes of other libraries' classes that the module's classes override."""
    for node in tree.body:
        if isinstance(node, ast.ClassDef) and node.bases:
            for name in filter(_PRIVATE.fullmatch, filter(None, map(_member_name, node.body))):
                module = import_module("django_dhara." + file.removesuffix(".py").replace("/", "."))
                bases = getattr(module, node.name).__mro__
                if any(name in vars(base) for base in bases if not base.__module__.startswith("django_dhara")):
                    yield name
