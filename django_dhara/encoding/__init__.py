"""Converts arguments, results and errors to and from the form in which PostgreSQL stores them.

calls.py           the entry point for the arguments and the result of a call
payload.py         JSON arguments and results, and names
tracebacks.py      exceptions
jsonb.py           which JSON values PostgreSQL refuses or changes
notes.py           the format of type notes, which record what plain JSON loses
typed.py           converts a value to plain JSON and a type note, or refuses it
restore.py         rebuilds those values
classes.py         the kinds of classes that can be stored, and how their instances are created
records.py         notices that a deploy has changed the meaning of a stored value
hints.py           tells whether a value has the type of an annotation
snapshots.py       copies the arguments of a call that is encoded later
from_json.py       converts JSON from a request or a form to the annotated types
json_reader.py     converts one such value according to its annotation
spellings.py       parses single values, such as dates and primary keys
user_text.py       reads the numbers, times and lists that people type
annotations.py     finds the classes that appear in a function's annotations
stored_options.py  the options and marks that are stored in a task's metadata
masking.py         recognizes the names of secrets, and masks their values in texts
private.py         the part of a payload that is never shown
ids.py             new ids
"""
