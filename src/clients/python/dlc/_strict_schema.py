"""Turns a Pydantic class into a JSON Schema that OpenAI's strict mode takes."""

from __future__ import annotations

from typing import Any

# The keywords whose values are subschemas by name, and those whose values are lists of them.
_MAPS = ("properties", "$defs")
_LISTS = ("anyOf", "oneOf", "allOf")


def of_class(model: Any) -> dict[str, Any]:
    """Returns a schema whose objects require all their fields, and allow no others."""
    return _close(model.model_json_schema())


def _close(schema: dict[str, Any]) -> dict[str, Any]:
    # The server makes the model write each field, so no default is ever used.
    closed = {keyword: value for keyword, value in schema.items() if keyword != "default"}
    for keyword in closed.keys() & _MAPS:
        closed[keyword] = {name: _close(inner) for name, inner in closed[keyword].items()}
    for keyword in closed.keys() & _LISTS:
        closed[keyword] = [_close(inner) for inner in closed[keyword]]
    if isinstance(closed.get("items"), dict):
        closed["items"] = _close(closed["items"])
    if "properties" in closed:
        closed["required"] = list(closed["properties"])
        closed.setdefault("additionalProperties", False)
    # Strict mode takes a description beside `anyOf`, but not beside `$ref`.
    if "$ref" in closed and len(closed) > 1 and "$defs" not in closed:
        closed["anyOf"] = [{"$ref": closed.pop("$ref")}]
    return closed
