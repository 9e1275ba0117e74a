"""What projects import from `celery.utils.functional`."""

from collections.abc import Iterable, Iterator, Mapping
from itertools import islice
from typing import Any, TypeVar

from django_dhara.contrib.celery._unmapped import map_keywords

T = TypeVar("T")


def chunks(it: Iterable[T], n: int) -> Iterator[list[T]]:
    """The items in lists of `n`. The last list may be shorter."""
    rest = iter(it)
    while part := list(islice(rest, n)):
        yield part


@map_keywords(scalars=None, iters=None)
def is_list(obj: object) -> bool:
    """True for any iterable except strings and mappings."""
    return isinstance(obj, Iterable) and not isinstance(obj, (str, Mapping))


@map_keywords(scalars=None)
def maybe_list(obj: Any) -> Any:
    """Put a single value into a list. None stays None."""
    return obj if obj is None or is_list(obj) else [obj]


def noop(*args: Any, **kwargs: Any) -> None:
    """Do nothing."""
