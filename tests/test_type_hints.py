"""`typing.get_type_hints` resolves the public API, for dependency injectors and similar tools.

An annotation that names a module which must not be imported at the start needs a `LazyModule`.
"""

import inspect
import sys
from typing import get_overloads, get_type_hints

import pytest
from support.public_api import public_objects

import dengine_sm
from dengine_sm import kv


def annotated_in(thing):
    """Yield a function with its overloads, or a class with its methods and properties."""
    for wrapped in ("__func__", "fget", "func"):
        thing = thing if inspect.isclass(thing) else getattr(thing, wrapped, thing)
    if not str(getattr(thing, "__module__", "")).startswith("dengine_sm"):
        return
    if inspect.isfunction(thing):
        yield from (thing, *get_overloads(thing))
    elif inspect.isclass(thing):
        yield thing
        for name, member in inspect.getmembers_static(thing):
            if not inspect.isclass(member) and (name[0] != "_" or name.endswith("__")):
                yield from annotated_in(member)


def problem_of(thing):
    try:
        get_type_hints(thing)
    except (NameError, AttributeError, TypeError) as exc:
        return f"{thing.__module__}.{thing.__qualname__}: {exc}"
    return None


@pytest.mark.slow
def test_the_hints_of_every_public_function_method_and_class_resolve():
    things = {member for public in public_objects() for member in annotated_in(public)}

    assert {dengine_sm.connect, dengine_sm.Node.range, dengine_sm.Node.machine_class.fget} < things
    assert sorted(filter(None, map(problem_of, things))) == []


def test_a_hint_from_a_later_tier_is_the_class_itself():
    assert get_type_hints(dengine_sm.Node.range)["request"] is kv.Range
    assert get_type_hints(dengine_sm.Node.machine_class.fget)["return"] == type[dengine_sm.Machine]


def test_a_method_that_is_watched_in_tasks_has_its_own_hints():
    assert [*get_type_hints(dengine_sm.Node.execute)] == ["call", "args", "kwargs", "return"]


def test_a_task_has_the_hints_of_its_function():
    @dengine_sm.task
    def send(to: str) -> None:
        pass

    assert get_type_hints(send) == {"to": str, "return": type(None)}


@pytest.mark.skipif(sys.version_info < (3, 14), reason="annotations are evaluated at once")
def test_the_wrapper_of_a_task_may_name_an_undefined_type():
    def send(to: str) -> None:
        pass

    def wrapper(*arguments: Undefined):  # noqa: F821
        pass

    wrapper.__wrapped__ = send

    assert dengine_sm.task(wrapper).name == "wrapper"
