"""Converts arguments, results and errors to what PostgreSQL stores, and back.

calls.py         the entry point for the arguments and the result of a call
payload.py       JSON arguments and results, and names
tracebacks.py    exceptions
jsonb.py         which JSON values PostgreSQL refuses or changes
typed.py         turns UUIDs, dataclasses and the like into plain JSON and a type note
restore.py       rebuilds those values
from_json.py     converts JSON from a request or a form to the annotated types
json_reader.py   follows one annotation through one such value
spellings.py     reads the single values in it, such as dates and primary keys
annotations.py   finds the classes that a function's annotations mention
rare_options.py  the task options that are stored in the metadata
private.py       the part of a payload that is never shown
ids.py           new ids
"""
