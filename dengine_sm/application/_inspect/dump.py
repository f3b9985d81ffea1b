"""The dump of an application: a line of JSON for each item of each field."""

from __future__ import annotations

from collections.abc import Iterator

from dengine_sm.application._inspect.browse import (
    _container,
    _line,
)
from dengine_sm.application._json.writing import stored_json_of
from dengine_sm.application._model.scope import Scope
from dengine_sm.application._runtime.effects import Progress
from dengine_sm.storage._rows import STATE


def dump(scope: Scope, prefix: str = "") -> Iterator[bytes]:
    """Yield a line about the state, then one for each item of the fields with a prefix."""
    cls = scope.binding.cls
    chosen = {name: one for name, one in cls.fields.items() if name.startswith(prefix)}
    sizes = {name: len(_container(scope, name)) if chosen[name].container else 1 for name in chosen}
    index = Progress.unpack(scope.rows.get(STATE)).index
    yield _line(machine=cls.data_name, version=cls.version, last_applied=index, fields=sizes)
    for name, field in chosen.items():
        if field.container is None:
            yield _line(field=name, value=stored_json_of(scope.read(name)))
        elif field.container is set:
            yield from (
                _line(field=name, value=stored_json_of(one)) for one in _container(scope, name)
            )
        else:
            held = _container(scope, name)
            for key, value in held.items() if field.has_keys else enumerate(held):
                yield _line(field=name, key=stored_json_of(key), value=stored_json_of(value))
