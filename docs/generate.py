"""Write the generated parts of the documentation; tests compare them with the code.

    python docs/generate.py [--check]

A part stands between `<!-- begin NAME -->` and `<!-- end NAME -->`.
"""

from __future__ import annotations

import argparse
import ast
import dataclasses
import importlib
import inspect
import itertools
import logging
import math
import os
import re
import sys
import textwrap
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType
from typing import Any
from unittest import mock

DOCS = Path(__file__).resolve().parent
if __name__ == "__main__":
    sys.path.insert(0, str(DOCS.parent))
    os.environ.setdefault("DJANGO_SETTINGS_MODULE", "tests.settings")

    import django

    django.setup()

from django.core.management.base import CommandParser

import django_dhara
from benchmarks import estimate, manual
from django_dhara import conf, doctor, errors, results, retry, signals, states, tasks
from django_dhara.api import openapi, problems, routes  # noqa: F401 - the addresses declare all calls
from django_dhara.conf import project
from django_dhara.run import execution, stops
from django_dhara.steps.running.step_methods import StepMethods
from django_dhara.tasks import backoff
from django_dhara.tasks import results as task_results
from django_dhara.telemetry import log_lines


def options_table() -> str:
    """Every option of a queue backend, and why it is as it is, from the `#:` comments in conf/options.py."""
    rows = ["| option | default | limits | why |", "|---|---|---|---|"]
    for name, why in reasons(conf.Options).items():
        option = conf.OPTIONS[name]
        limits = " to ".join(_number(option.metadata[end]) for end in ("at_least", "at_most") if end in option.metadata)
        value = option.default
        default = _number(value) if type(value) in (int, float) else f"`{value!r}`"
        rows.append(f"| `{name.upper()}` | {default} | {limits} | {why} |")
    return "\n".join(rows)


def project_table() -> str:
    """Every setting of `DHARA`, from the `#:` comments in project.py."""
    rows = ["| setting | default | limits | why |", "|---|---|---|---|"]
    for name, reason in reasons(project.ProjectSettings).items():
        option = project.KEYS[name]
        limits = " to ".join(_number(option.metadata[end]) for end in ("at_least", "at_most") if end in option.metadata)
        default = _number(option.default) if limits else f"`{option.default!r}`"
        rows.append(f"| `{name.upper()}` | {default} | {limits} | {reason} |")
    return "\n".join(rows)


def _number(value: float) -> str:
    return f"{int(value):,}" if value == int(value) else f"{value:g}"


def reasons(owner: type | ModuleType) -> dict[str, str]:
    """The `#:` comment above each attribute in the source of a class, or of the classes of a module."""
    found: dict[str, str] = {}
    comment: list[str] = []
    for line in map(str.strip, inspect.getsource(owner).splitlines()):
        if line.startswith("#:"):
            comment.append(line.removeprefix("#:").strip())
        elif attribute := re.match(r"(\w+): .+ = ", line):
            found.setdefault(attribute[1], " ".join(comment))
            comment = []
        else:
            comment = []
    return found


def arrows_table() -> str:
    """Every allowed change of state."""
    targets: dict[tuple[str, str], list[str]] = {}
    for arrow in states.TRANSITIONS:
        targets.setdefault((arrow.source, arrow.verb), []).append(arrow.target)
    rows = ["| from | verb | to |", "|---|---|---|"]
    return "\n".join(rows + [f"| {source} | {verb} | {', '.join(to)} |" for (source, verb), to in targets.items()])


_STOP_REASONS = {
    stops.Stop.DRAINING: "[drain](../topics/workers.md#stop-a-worker)",
    stops.Stop.CANCELED: "[cancellation](../topics/retries.md#cancel)",
    stops.Stop.LEASE_LOST: "lost lease",
    stops.Stop.INTERRUPTED: "interruption",
    stops.Stop.CLEANUP_OVERDUE: "end of `CANCEL_SECONDS`",
    stops.Stop.TIMED_OUT: "[timeout](../topics/retries.md#timeouts)",
}
_STOP_MEANS = {
    stops.Means.NOTHING: "goes on",
    stops.Means.RAISE: "gets `CancelledError`",
    stops.Means.RAISE_ONCE: "gets `CancelledError`, unless it already has",
    stops.Means.KILL: "is killed",
}


def stops_table() -> str:
    """What happens to a run for each reason to stop. Places with the same response share a row."""
    rows = ["| reason | place | the function | its queries | grace period |", "|---|---|---|---|---|"]
    for reason, responses in stops.RESPONSES.items():
        for number, response in enumerate(dict.fromkeys(responses.values())):
            places = [place for place in responses if responses[place] == response]
            where = "any" if len(places) == len(stops.Place) else ", ".join(places)
            cells = "" if number else _STOP_REASONS[reason], where, *_describe_response(response)
            rows.append(f"| {' | '.join(cells)} |")
    return "\n".join(rows)


def _describe_response(response: stops.Response) -> tuple[str, str, str]:
    means, error, grace = response
    queries = "work" if error is None else "are aborted" if means is stops.Means.KILL else f"raise `{error.__name__}`"
    words = {0: "none", math.inf: "until its timeout"}
    period = f"`{grace.upper()}`" if isinstance(grace, str) else words.get(grace, f"{grace:g} s")
    return _STOP_MEANS[means], queries, period


def commands_help() -> str:
    """What `--help` prints, for each of our commands, without Django's own options."""
    return "\n\n".join(f"## {name}\n\n```text\n{_help(name)}\n```" for name in COMMANDS)


COMMANDS = (
    "dhara_worker",
    "dhara_dev",
    "dhara_reaper",
    "dhara_adopt",
    "dhara_prune",
    "dhara_pause",
    "dhara_resume",
    "dhara_stats",
    "dhara_top",
    "dhara_token",
    "dhara_alert",
    "dhara_health",
    "dhara_doctor",
    "dhara_migrate",
    "dhara_import",
)


def _help(name: str) -> str:
    """The same at any width of the terminal, and on any Python: 3.13 writes short flags otherwise than 3.11. A command
    with verbs is followed by the help of each."""
    command = importlib.import_module(f"django_dhara.management.commands.{name}").Command()
    parser = CommandParser(prog=f"manage.py {name}", add_help=False, description=command.help)
    with mock.patch.dict(os.environ, {"COLUMNS": "120"}):
        for variable in [key for key in os.environ if key.startswith("DHARA_")]:
            del os.environ[variable]
        command.add_arguments(parser)
        return "\n\n".join(each.format_help().strip() for each in (parser, *_verbs(parser)))


def _verbs(parser: CommandParser) -> Iterator[CommandParser]:
    """Without their `--help`. What a parser has is nothing that argparse would tell."""
    for action in vars(parser)["_actions"]:
        for verb in (action.choices or {}).values() if action.nargs == argparse.PARSER else ():
            for actions in (vars(verb)["_actions"], vars(vars(verb)["_optionals"])["_group_actions"]):
                actions[:] = [each for each in actions if each.dest != "help"]
            yield verb


def names_list() -> str:
    """Every public name: its signature, and what its docstring says."""
    return "\n\n".join(_entry(name, thing) for name, thing in _public())


METHODS = {"Flow": ("counts", "cancel", "revive", "delete"), "Rate": ("take", "atake", "throttle")}


def _public() -> Iterator[tuple[str, Any]]:
    """The public names; a module is followed by its functions."""
    for name in django_dhara.__all__:
        if name in ("Context", "TaskResult"):  # each has a section of its own
            continue
        thing = getattr(django_dhara, name)
        yield name, thing
        if inspect.ismodule(thing):
            own = [each for each in thing.__all__ if getattr(thing, each) is not getattr(django_dhara, each, None)]
            yield from ((f"{name}.{each}", getattr(thing, each)) for each in own)
        yield from ((f"{name}.{each}", getattr(thing, each)) for each in METHODS.get(name, ()))


def task_fields() -> str:
    """Our options of a task, from the `#:` comments in tasks/definition.py, and the methods that we add or change."""
    fields = "\n".join(f"- `{name}`: {reason}" for name, reason in reasons(tasks.Task).items() if reason)
    methods = "\n\n".join(
        _entry(f"Task.{name}", getattr(tasks.Task, name)) for name in ("using", "bind", "collect", "acollect")
    )
    return f"{fields}\n\n{methods}"


def result_attributes() -> str:
    """Our attributes of a result, from the `#:` comments in tasks/results.py."""
    texts = reasons(task_results)
    del texts["_warnings"]
    texts["warnings`, `await awarnings()"] = _text(results.TaskResult.warnings)
    texts |= {name: _text(getattr(results.TaskResult, name)) for name in ("flow", "waits_for")}
    texts["as_argument()"] = _text(results.TaskResult.as_argument)
    texts["wait(timeout)`, `await await_result(timeout)"] = (
        "see [Wait for a result](../topics/flows.md#wait-for-a-result)."
    )
    return "\n".join(f"- `{name}`: {text}" for name, text in texts.items()).replace("waits_for", "waits_for()")


def context_attributes() -> str:
    """What a context has: properties, then methods, from their docstrings."""
    members = vars(execution.Context) | vars(StepMethods)
    own = {name: thing for name, thing in members.items() if not name.startswith("_")}
    properties = [f"- `{name}`: {_text(thing)}" for name, thing in own.items() if isinstance(thing, property)]
    methods = [_entry(f"context.{name}", thing) for name, thing in own.items() if inspect.isfunction(thing)]
    return "\n\n".join(["\n".join(properties), *methods])


#: What projects need of `django_dhara.retry`; the rest of it is for the worker.
POLICIES = ("exponential", "constant", "by_exception", "full_jitter")


def policies_list() -> str:
    """Backoff policies: the constants with their `#:` comments, and the functions that make policies."""
    source = inspect.getsource(backoff) + inspect.getsource(retry)
    comments = {name: text for text, name in re.findall(r"^#: (.*)\n(\w+)", source, re.MULTILINE)}
    constants = "\n".join(f"- `{name}`: {comments[name]}" for name in ("Backoff", "NEVER"))
    return "\n\n".join([constants, *(_entry(name, getattr(retry, name)) for name in POLICIES)])


def _entry(name: str, thing: Any) -> str:
    """A heading, the signature, the docstring with its sections as lists."""
    is_called = thing is not tasks.Task and not inspect.ismodule(thing)  # `@task` makes a Task
    called = [f"```text\n{signature(name, thing)}\n```"] if is_called else []
    return "\n\n".join([f"### {name}", *called, *_paragraphs(thing)])


def _paragraphs(thing: Any) -> Iterator[str]:
    text = inspect.getdoc(thing) or ""
    body, *sections = re.split(r"^(Args|Returns|Raises):\n", text, flags=re.MULTILINE)
    yield body.strip().partition("\n\n")[0] if inspect.ismodule(thing) else body.strip()  # the rest lists its files
    for title, section in zip(sections[::2], sections[1::2], strict=True):
        lines = inspect.cleandoc(f"\n{section}")
        if title == "Returns":
            yield f"Returns: {' '.join(lines.split())}"
        else:
            items = [" ".join(item.split()) for item in re.split(r"\n(?=\S)", lines)]
            names = [re.sub(r"^([\w., ]+)", _as_code, item) for item in items]
            yield f"{'Arguments' if title == 'Args' else 'Raises'}:\n\n" + "\n".join(f"- {item}" for item in names)


def _as_code(names: re.Match[str]) -> str:
    return ", ".join(f"`{name}`" for name in names[1].split(", "))


def _text(thing: Any) -> str:
    return " ".join((inspect.getdoc(thing) or "").split())


def signature(name: str, thing: Any) -> str:
    """How a name is called, as its source says it: what Python shows of a signature changes from version to version."""
    if dataclasses.is_dataclass(thing):
        return _laid_out(name, [_field(field) for field in dataclasses.fields(thing) if field.init], "")
    function = thing.__init__ if inspect.isclass(thing) else thing
    if not inspect.isfunction(function):
        return f"{name}(*args)"  # an exception with the constructor of all exceptions
    tree: Any = ast.parse(textwrap.dedent(inspect.getsource(function))).body[0]
    await_ = "await " if isinstance(tree, ast.AsyncFunctionDef) else ""
    arrow = "" if inspect.isclass(thing) else f" -> {ast.unparse(tree.returns)}"
    return _laid_out(f"{await_}{name}", [one for one in _parameters(tree.args) if one != "self"], arrow)


def _laid_out(name: str, parameters: list[str], arrow: str) -> str:
    line = f"{name}({', '.join(parameters)}){arrow}"
    lines = "".join(f"    {parameter},\n" for parameter in parameters)
    return (line if len(line) <= 100 else f"{name}(\n{lines}){arrow}").replace("'", '"')


def _parameters(of: ast.arguments) -> Iterator[str]:
    plain = [*of.posonlyargs, *of.args]
    defaults = [None] * (len(plain) - len(of.defaults)) + of.defaults
    for number, (parameter, default) in enumerate(zip(plain, defaults, strict=True), start=1):
        yield _parameter(parameter, default)
        if number == len(of.posonlyargs):
            yield "/"
    if of.vararg or of.kwonlyargs:
        yield f"*{ast.unparse(of.vararg)}" if of.vararg else "*"
    yield from map(_parameter, of.kwonlyargs, of.kw_defaults)
    if of.kwarg:
        yield f"**{ast.unparse(of.kwarg)}"


def _parameter(parameter: ast.arg, default: ast.expr | None) -> str:
    return ast.unparse(parameter) + (f" = {ast.unparse(default)}" if default else "")


def _field(field: dataclasses.Field[Any]) -> str:
    made = field.default_factory is not dataclasses.MISSING
    default = " = {}" if made else "" if field.default is dataclasses.MISSING else f" = {field.default!r}"
    return f"{field.name}: {field.type}{default}"


def errors_tree() -> str:
    """The tree of exceptions, from the docstring of errors.py."""
    _, root, rest = inspect.cleandoc(errors.__doc__ or "").partition("DharaError")
    return f"```text\n{root}{rest}\n```"


def signals_list() -> str:
    """Each signal of ours, from its comment."""
    source = inspect.getsource(signals)
    found = re.findall(r"((?:^#: .*\n)+)^(\w+) = Signal\(\)", source, flags=re.MULTILINE)
    return "\n".join(f"- `{name}`: {' '.join(re.findall(r'#: (.*)', comment))}" for comment, name in found)


def api_calls() -> str:
    """Every call of the API: what it takes, and how it is answered."""
    paths = _description()["paths"]
    return "\n\n".join(_call(method, path, each) for path in paths for method, each in paths[path].items())


def _call(method: str, path: str, operation: dict[str, Any]) -> str:
    details, _, needs = operation["description"].rpartition("\n\n")
    parts = [f"### {method.upper()} {path}", f"{operation['summary']}. {details}".strip(), needs]
    if parameters := operation["parameters"]:
        rows = [_row(each["name"], each["schema"], each.get("description", "")) for each in parameters]
        parts.append("\n".join(["| parameter | | |", "|---|---|---|", *rows]))
    if "requestBody" in operation:
        parts.append(f"Body: {_link_to_schema(operation['requestBody'])}.")
    responses = operation["responses"]
    answers = ", ".join(f"{status} {_link_to_schema(each)}" for status, each in responses.items() if int(status) < 300)
    conflict = ", or the problem 409" if "409" in responses else ""
    return "\n\n".join([*parts, f"Answers: {answers}{conflict}."])


def _link_to_schema(message: dict[str, Any]) -> str:
    name = _type_of(message["content"]["application/json"]["schema"])
    return f"[{name}](#{name.lower()})"


def api_schemas() -> str:
    """Everything that is sent to the API, or answered."""
    return "\n\n".join(_schema(*each) for each in sorted(_description()["components"]["schemas"].items()))


def _schema(name: str, schema: dict[str, Any]) -> str:
    rows = ["| field | | |", "|---|---|---|"]
    rows += [_row(field, each, each.get("description", "")) for field, each in schema.get("properties", {}).items()]
    return "\n\n".join(filter(None, [f"### {name}", schema.get("description"), "\n".join(rows)]))


def _row(name: str, schema: dict[str, Any], description: str) -> str:
    return f"| `{name}` | {_type_of(schema)} | {description} |"


def _type_of(schema: dict[str, Any]) -> str:
    """The type of a schema, in a few words."""
    if "$ref" in schema:
        return str(schema["$ref"]).rpartition("/")[2]
    for keyword in ("anyOf", "allOf", "oneOf"):
        if keyword in schema:
            return " or ".join(dict.fromkeys(map(_type_of, schema[keyword])))
    if "enum" in schema:
        return " or ".join(map(str, schema["enum"]))
    if schema.get("type") == "array":
        return f"list of {_type_of(schema.get('items', {}))}"
    if "const" in schema:
        return str(schema["const"])
    return {"date-time": "time", "uuid": "UUID"}.get(schema.get("format", ""), str(schema.get("type", "any")))


def api_problems() -> str:
    """Every kind of problem document."""
    rows = ["| status | `type` | title |", "|---|---|---|"]
    kinds = sorted(problems.KINDS.items(), key=lambda item: item[1].status)
    return "\n".join(rows + [f"| {kind.status} | `{problems.TYPE}{name}` | {kind.title} |" for name, kind in kinds])


def _description() -> dict[str, Any]:
    return openapi.document("/dhara/api/v1/")


def troubles_list() -> str:
    """A section for each trouble that the doctor can find."""
    return "\n\n".join(map(_trouble, doctor.troubles()))


#: Example values for the placeholders of the remedies.
EXAMPLE = {
    "alias": "default",
    "backend": "default",
    "column": "tenant_id",
    "database": "default",
    "drain": 25,
    "examination": "`vacuum.check_dead_rows`",
    "function": "shop.tasks.send_receipt",
    "host": "the host `app-1`",
    "old": "`app-1:4242`",
    "pid": 4242,
    "queue": "emails",
    "quoted": "'old_standby'",
    "quoted_queues": "emails",
    "role": "shop",
    "subject": "--function shop.tasks.send_receipt",
    "table": "dhara_task",
    "task": "named in the finding",
    "topic": "order.placed",
}
_RELOAD = "\nSELECT pg_reload_conf();"
#: The values that depend on the problem.
EXAMPLES = {
    "dhara.D012": {"name": "fsync"},
    "dhara.D013": {"undo": f"ALTER SYSTEM RESET synchronous_commit;{_RELOAD}"},
    "dhara.D014": {"undo": f"ALTER SYSTEM RESET autovacuum;{_RELOAD}"},
    "dhara.D015": {"undo": "ALTER DATABASE shop RESET default_transaction_isolation;"},
    "dhara.D016": {"undo": "ALTER ROLE shop RESET statement_timeout;"},
    "dhara.D017": {"undo": "ALTER ROLE shop RESET idle_session_timeout;"},
    "dhara.D018": {"database": "shop"},
    "dhara.D019": {"wanted": 150},
    "dhara.D028": {"name": "shop"},
    "dhara.D032": {"command": "ALTER TABLE dhara_task ADD COLUMN …;"},
    "dhara.D037": {"command": "CREATE INDEX CONCURRENTLY dhara_task_children ON dhara_task …;"},
    "dhara.D038": {"command": "REINDEX INDEX CONCURRENTLY dhara_task_children;"},
    "dhara.D040": {"name": "shop_task_function"},
    "dhara.D041": {"command": "ALTER TABLE dhara_task ADD CONSTRAINT dhara_task_priority CHECK (…);"},
    "dhara.D042": {"name": "dhara_task_priority"},
    "dhara.D043": {"wanted": "fillfactor = 60"},
    "dhara.D048": {"table": "shop_export", "name": "shop_export_task_id_fk"},
    "dhara.D049": {"name": "audit"},
    "dhara.D053": {"command": "BEGIN;\nSELECT undistribute_table('dhara_task');\nCOMMIT;"},
    "dhara.D061": {"name": "'order-17'"},
    "dhara.D062": {"name": "`reports`"},
    "dhara.D091": {"name": "nightly report"},
    "dhara.D128": {"wanted": "PgBouncer 1.21"},
}


def _trouble(trouble: doctor.FindingType) -> str:
    remedy = trouble.remedy.format(**EXAMPLE | EXAMPLES.get(trouble.id, {}))
    parts = [
        "\n\n".join(lines) if is_text else "```text\n{}\n```".format("\n".join(lines))
        for is_text, lines in itertools.groupby(remedy.splitlines(), key=lambda line: line.endswith((".", ":")))
    ]
    severity = trouble.severity.name.capitalize()
    return "\n\n".join([f"### {trouble.id}", f"*{severity}.* {trouble.title}.", trouble.why, *parts])


def limits_table() -> str:
    """The thresholds of findings, from the `#:` comments in doctor/context.py."""
    rows = ["| limit | value | what it is |", "|---|---|---|"]
    defaults = doctor.Limits()
    for name, reason in reasons(doctor.Limits).items():
        default = getattr(defaults, name)
        rows.append(f"| `{name}` | {'' if default is None else _number(default)} | {reason} |")
    return "\n".join(rows)


def events_table() -> str:
    """Every kind of line, with its logger, in the order of log_lines.py."""
    rows = ["| event | logger | level | text | fields beside those of the text |", "|---|---|---|---|---|"]
    for event in log_lines.EVENTS.values():
        text = re.sub(r"%\((\w+)\)(?:\.\d+)?[a-z]", r"*\1*", event.text).replace("_", r"\_").replace("|", r"\|")
        beside = [f"`{name}`" for name in event.fields if f"%({name})" not in event.text]
        level = logging.getLevelName(event.level)
        rows.append(f"| `{event.name}` | `{event.logger.name}` | {level} | {text} | {', '.join(beside)} |")
    return "\n".join(rows)


#: The generated parts: page, name, function.
PARTS = (
    ("reference/settings.md", "options", options_table),
    ("reference/settings.md", "project", project_table),
    ("reference/commands.md", "commands", commands_help),
    ("reference/api.md", "calls", api_calls),
    ("reference/api.md", "schemas", api_schemas),
    ("reference/api.md", "problems", api_problems),
    ("reference/python.md", "names", names_list),
    ("reference/python.md", "task", task_fields),
    ("reference/python.md", "result", result_attributes),
    ("reference/python.md", "context", context_attributes),
    ("reference/python.md", "policies", policies_list),
    ("reference/python.md", "errors", errors_tree),
    ("reference/python.md", "signals", signals_list),
    ("reference/doctor.md", "troubles", troubles_list),
    ("reference/doctor.md", "limits", limits_table),
    ("reference/log-events.md", "events", events_table),
    ("reference/retries.md", "stops", stops_table),
    ("guarantees.md", "arrows", arrows_table),
    ("../README.md", "headlines", manual.headlines_table),
    ("benchmarks.md", "real", manual.real_tasks_table),
    ("benchmarks.md", "comparison", manual.comparison_table),
    ("benchmarks.md", "collected", manual.collected_table),
    ("benchmarks.md", "others", manual.others_table),
    ("reference/scaling.md", "costs", estimate.costs_table),
    ("reference/scaling.md", "estimate", estimate.estimate_table),
)


def with_part(text: str, name: str, part: str) -> str:
    """The text of a page with its part `name` replaced."""
    begin, end = f"<!-- begin {name} -->\n", f"\n<!-- end {name} -->"
    head, _, rest = text.partition(begin)
    _, found, tail = rest.partition(end)
    if not found:
        raise LookupError(f"the page has no part {name!r}")
    return f"{head}{begin}{part}{end}{tail}"


def main() -> int:
    stale = 0
    for page, name, function in PARTS:
        path = DOCS / page
        text = path.read_text(encoding="utf-8")
        fresh = with_part(text, name, function())
        if fresh != text and "--check" in sys.argv[1:]:
            stale += 1
            print(f"docs/{page}: run `python docs/generate.py`")
        elif fresh != text:
            path.write_text(fresh, encoding="utf-8")
    return 1 if stale else 0


if __name__ == "__main__":
    sys.exit(main())
