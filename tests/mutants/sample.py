"""Draws a seeded sample of mutants with the operators of cosmic-ray."""

import ast
import random
import re
from collections import defaultdict
from difflib import SequenceMatcher
from typing import NamedTuple

FOLDERS = ("lifecycle", "worker", "run", "maintenance", "pruning", "steps", "flows", "limits", "access")


class Mutant(NamedTuple):
    path: str
    line: int
    before: str
    after: str
    #: A test can notice the mutant only if it runs one of these lines.
    watched: list[int]

    def apply(self, source):
        """Return the mutated source, or None if the lines are gone. They may have moved since the sample was drawn."""
        lines, before = source.splitlines(keepends=True), self.before.splitlines(keepends=True)
        places = [index for index in range(len(lines)) if lines[index : index + len(before)] == before]
        if not places:
            return None
        index = min(places, key=lambda place: abs(place + 1 - self.line))
        return "".join([*lines[:index], self.after, *lines[index + len(before) :]])


def draw(project, count, seed):
    """Return `count` mutants. Each place in the code is equally likely, however many operators apply to it."""
    from cosmic_ray.mutating import mutate_code

    paths = sorted(path for folder in FOLDERS for path in (project / "django_dhara" / folder).rglob("*.py"))
    places, chance = [(path, ways) for path in paths for ways in _find_places(path.read_text())], random.Random(seed)
    mutants = []
    chance.shuffle(places)
    while len(mutants) < count:
        path, ways = places.pop()
        mutated = mutate_code(source := path.read_text(), *chance.choice(ways))
        try:
            ast.parse(mutated)
        except SyntaxError:  # cosmic-ray takes the star before keyword-only parameters for an operator
            continue
        old, new = source.splitlines(keepends=True), mutated.splitlines(keepends=True)
        changes = [each for each in SequenceMatcher(None, old, new, autojunk=False).get_opcodes() if each[0] != "equal"]
        start, end, new_end = changes[0][1], changes[-1][2] + 1, changes[-1][4] + 1  # with one line of context
        before, after = "".join(old[start:end]), "".join(new[start:new_end])
        mutants.append(Mutant(str(path.relative_to(project)), start + 1, before, after, _watched(source, start + 1)))
    return sorted(mutants)


def _find_places(source):
    """Return the (operator, occurrence) pairs for each place in a module, except in annotations."""
    from cosmic_ray import plugins
    from cosmic_ray.ast import ast_nodes, get_ast

    nodes, annotations, places = list(ast_nodes(get_ast(source))), _annotations(source), defaultdict(list)
    for name in sorted(plugins.operator_names()):
        if (operator_class := plugins.get_operator(name)).arguments():
            continue
        operator = operator_class()
        for occurrence, (start, _) in enumerate(each for node in nodes for each in operator.mutation_positions(node)):
            if not any(first <= start < last for first, last in annotations):
                places[start, name.partition("_")[0]].append((operator, occurrence))
    return places.values()


def _annotations(source):
    """Return the spans that only a type checker reads."""
    spans = []
    for node in ast.walk(ast.parse(source)):
        is_typing = isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING"
        if found := node if is_typing else getattr(node, "annotation", None) or getattr(node, "returns", None):
            spans.append(((found.lineno, found.col_offset), (found.end_lineno, found.end_col_offset)))
    return spans


def _watched(source, line):
    """Return the line itself, or if it runs at import: the body of its function, or the uses of its name."""
    for node in ast.walk(ast.parse(source)):  # outer nodes come first
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            body = range(node.body[0].lineno, node.end_lineno + 1)
            if line in body:
                return [line]
            if min(each.lineno for each in [node, *node.decorator_list]) <= line < body.start:
                return list(body)
    lines = source.splitlines()
    names = set(re.findall(r"\w+", re.split("[=:(]", lines[line - 1])[0]))
    return [number for number, text in enumerate(lines, 1) if number != line and names & set(re.findall(r"\w+", text))]
