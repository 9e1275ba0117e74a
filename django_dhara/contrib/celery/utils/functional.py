"""The parts of `celery.utils.functional` that projects commonly import."""

from collections.abc import Iterable, Iterator, Mapping
from itertools import islice
from typing import Any, TypeVar

from django_dhara.contrib.celery._unmapped import map_keywords

T = TypeVar("T")


def chunks(it: Iterable[T], n: int) -> Iterator[list[T]]:
    """Yield the items in lists of length `n`. The last list may be shorter."""
    iterator = iter(it)
    while chunk := list(islice(iterator, n)):
        yield chunk


@map_keywords(scalars=None, iters=None)
def is_list(obj: object) -> bool:
    """Return True for any iterable except strings and mappings."""
    return isinstance(obj, Iterable) and not isinstance(obj, (str, Mapping))


@map_keywords(scalars=None)
def maybe_list(obj: Any) -> Any:
    """Wrap a single value in a list. Lists and None are returned unchanged."""
    return obj if obj is None or is_list(obj) else [obj]


def noop(*args: Any, **kwargs: Any) -> None:
    """Do nothing."""
