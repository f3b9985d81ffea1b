"""The OpenAPI 3.1 document of an application's commands and queries."""

from __future__ import annotations

import inspect
from contextlib import suppress
from typing import Any, TypeAlias
from urllib.parse import quote

from dengine_sm.application import Machine, Operation
from dengine_sm.application.text import is_json_in_url, is_shown_as_stored, json_of, json_schema

Json: TypeAlias = dict[str, Any]

_ERROR = "dengine-sm.Error"
"""The name of the error schema in the document. No class can have this name, so no user's type
clashes with it.
"""
_ERROR_SCHEMA = {
    "type": "object",
    "properties": {
        "error": {"type": "string", "description": "Its kind, such as a subclass of Rejected."},
        "message": {"type": "string"},
        "fields": {"type": "object", "description": "Those of a subclass of Rejected."},
    },
    "required": ["error", "message", "fields"],
}
_FAILURES = {
    "400": "The arguments are invalid; nothing ran.",
    "401": "The token or password is missing or wrong.",
    "403": "The user has no role for this call.",
    "409": "The application raised Rejected; nothing changed.",
    "500": "The application has a bug, the node's storage failed, or the log refuses for good.",
    "503": "The node is unavailable; nothing changed. Retry, or use another node.",
}
_COMMAND_FAILURES = {
    "413": "The request is too large; nothing changed.",
    "422": "The idempotency key was used for another command or other arguments.",
    "504": "The command may or may not be committed. Retry with the same idempotency key.",
    "507": "The quota is exceeded, or the disk is full; nothing changed.",
}
_KEY = {
    "name": "Idempotency-Key",
    "in": "header",
    "description": "A repetition with the same key gets the first answer, and is not run.",
    "schema": {"type": "string", "minLength": 1, "maxLength": 255},
}
_SCHEMES = {
    "token": {"type": "http", "scheme": "bearer"},
    "password": {"type": "http", "scheme": "basic"},
}


def document(machine: type[Machine], *, needs_login: bool) -> Json:
    """Return the OpenAPI document for the commands and queries of a class."""
    schemas: Json = {_ERROR: _ERROR_SCHEMA}
    paths = {}

    # The arguments' types come first, so that their schemas, and not those of the results, get the
    # plain names of the classes.
    for call in machine.operations.values():
        for type_ in call.types:
            json_schema(type_, schemas)

    for name, call in machine.operations.items():
        kind = "queries" if call.is_read_only else "commands"
        paths[f"/machine/{kind}/{quote(name)}"] = _methods(call, schemas)

    error = _content({"$ref": f"#/components/schemas/{_ERROR}"})
    failures = {
        status: {"description": text, "content": error}
        for status, text in (_FAILURES | _COMMAND_FAILURES).items()
    }
    about = {"description": inspect.cleandoc(machine.__doc__)} if machine.__doc__ else {}
    return {
        "openapi": "3.1.0",
        "info": {"title": machine.data_name, "version": str(machine.version), **about},
        "paths": paths,
        "components": {"schemas": schemas, "responses": failures, "securitySchemes": _SCHEMES},
        "security": [{name: []} for name in _SCHEMES] if needs_login else [],
    }


def _methods(call: Operation[Any, Any, Any], schemas: Json) -> Json:
    arguments = {}
    required = []
    for parameter, type_ in zip(call.signature.parameters.values(), call.types, strict=True):
        arguments[parameter.name] = schema = {**json_schema(type_, schemas)}
        if parameter.default is parameter.empty:
            required.append(parameter.name)
        else:
            with suppress(TypeError):
                # A default is shown only if pydantic's rules leave its JSON as it is. Otherwise it
                # would not be valid input, or would reveal too much.
                if is_shown_as_stored(parameter.default):
                    schema["default"] = json_of(parameter.default)

    common = _common(call, schemas)
    body = {"required": True, "content": _content(_object(arguments, required))}
    post = {"operationId": call.name, **common, "requestBody": body}
    if not call.is_read_only:
        return {"post": post | {"parameters": [_KEY]}}

    parameters = [
        {"name": name, "in": "query", "required": name in required}
        | ({"content": _content(schema)} if is_json_in_url(type_) else {"schema": schema})
        for (name, schema), type_ in zip(arguments.items(), call.types, strict=True)
    ]
    get = {"operationId": f"{call.name}.get", **common, "parameters": parameters}
    return {"get": get, "post": post}


def _common(call: Operation[Any, Any, Any], schemas: Json) -> Json:
    """Return the OpenAPI fields that a call's GET and POST share: tags, texts and responses."""
    summary, _, rest = inspect.cleandoc(call.__doc__ or "").partition("\n\n")
    texts = {"summary": " ".join(summary.split()), "description": rest}
    result = _object({"result": json_schema(call.result_type, schemas, is_result=True)}, ["result"])
    statuses = sorted(_FAILURES if call.is_read_only else _FAILURES | _COMMAND_FAILURES)
    failures = {status: {"$ref": f"#/components/responses/{status}"} for status in statuses}
    return {
        "tags": ["queries" if call.is_read_only else "commands"],
        **{name: text for name, text in texts.items() if text},
        "responses": {
            "200": {"description": "The result.", "content": _content(result)},
            **failures,
        },
    }


def _object(properties: Json, required: list[str]) -> Json:
    closed = {"required": required, "additionalProperties": False}
    return {"type": "object", "properties": properties, **closed}


def _content(schema: Json) -> Json:
    return {"application/json": {"schema": schema}}
