"""Gives an earlier version of a state machine the options of the version that is being tested."""

from __future__ import annotations

from functools import partial

from dengine_sm.config._option_types import has_fields
from dengine_sm.contract import Survives
from dengine_sm.plugins._loader.class_options import (
    Factory,
    annotated_options,
    default_options,
    options_parameter,
    with_options,
)
from dengine_sm.plugins._loader.hooks import Backend
from dengine_sm.plugins._loader.options import changed_values, structure_options


def with_same_options(earlier: Factory, options: object) -> Factory:
    """Return a factory that constructs `earlier` with those of the `options` that it declares.

    Without an annotation, it gets them all. A `partial` keeps the options that it has.
    """
    parameter = options_parameter(earlier)
    if isinstance(earlier, partial) or parameter is None or parameter.name != "options":
        return earlier

    cls = annotated_options(earlier) or type(options)
    if not has_fields(cls):
        return earlier

    backend = Backend("the earlier version", with_options(earlier), Survives.NOTHING, cls)
    preset = changed_values(default_options(earlier)) | changed_values(options)
    return partial(backend.create, options=structure_options(backend, {}, preset))
