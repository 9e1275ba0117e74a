"""Recognizes SQL statements that change their session, so that `isolation.py` does not pass it on to the next run."""

from __future__ import annotations

import re
from functools import lru_cache

#: A space or a comment, which may stand between any two words of SQL.
_GAP = r"(?>\s|--[^\n\r]*|/\*.*?\*/)"
_TEMPORARY = rf"(?:(?:local|global){_GAP}++)?temp(?:orary)?"
#: An argument that cannot hide a comma or a parenthesis: a plain string or a placeholder, perhaps with a cast.
_ARGUMENT = r"\s*+(?:'[^'\\]*+'|%s|%\(\w++\)s)(?:::\w++)?\s*+"
#: Matches statements whose effect on the session may outlast the transaction. `SET LOCAL` does not match. DO and CALL
#: match, because they can run anything, and so do nested comments, because a pattern cannot find their end. A hundred
#: comment lines in a row match too, which ends a search that would otherwise take quadratic time.
_ALTERS_SESSION = re.compile(
    rf"""(?:^|;) {_GAP}*+
             (?: set\b (?!{_GAP}++ (?:local|transaction|constraints) {_GAP})
               | (?:reset|discard|listen|prepare|load|do|call|declare)\b )
       | \b (?: create {_GAP}++ (?:or {_GAP}++ replace {_GAP}++)? {_TEMPORARY}\b
              | (?<!\binsert\s) (?<!\bmerge\s) into {_GAP}++ {_TEMPORARY} (?:{_GAP}|")
              | update\b (?:{_GAP}|only|pg_catalog|[".])++ pg_settings\b
              | pg_temp (?:_\d+)? "? {_GAP}*+ \.
              | set_config "? {_GAP}*+ \( (?! (?:{_ARGUMENT},){{2}} \s*+ true \s*+ \) )
              | (?:setseed|pg_(?:try_)?advisory_lock(?:_shared)?) "? {_GAP}*+ \( )
       | /\* (?:(?!\*/).)*? /\*
       | \n [ \t]*+ (?:--[^\n]*+ \s*+){{100}}""",
    re.IGNORECASE | re.DOTALL | re.VERBOSE,
)
#: django-tenants sends this before its queries. A reset undoes it completely, so the session can become a spare.
SETS_ONLY_PATH = re.compile(r"\s*set\s+search_path\b[^;]*;?\s*", re.IGNORECASE)
#: The search takes a tenth as long as a simple query, and the ORM sends the same texts again and again.
_cached_search, _MAX_CACHED_LENGTH = lru_cache(maxsize=500)(_ALTERS_SESSION.search), 8000


def alters_session(text: str) -> bool:
    search = _cached_search if len(text) <= _MAX_CACHED_LENGTH else _ALTERS_SESSION.search
    # A step changes settings only for its transaction.
    return search(text) is not None and not text.startswith("/* dhara:step_")
