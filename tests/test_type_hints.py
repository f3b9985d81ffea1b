"""`typing.get_type_hints` resolves the fields of public classes, and the hints of a user's task.

A method may name a type that only type checkers import, so that a start stays fast.
"""

import inspect
import sys
from typing import get_type_hints

import pytest
from support.public_api import public_objects

import dengine_sm
from dengine_sm import application
from dengine_sm.conformance import Workload

pytestmark = [pytest.mark.kernel, pytest.mark.newest_python]


def problem_of(thing):
    try:
        get_type_hints(thing)
    except (NameError, AttributeError, TypeError) as exc:
        return f"{thing.__module__}.{thing.__qualname__}: {exc}"
    return None


@pytest.mark.slow
def test_the_fields_of_every_public_class_resolve():
    classes = {public for public in public_objects() if inspect.isclass(public)}
    classes.remove(Workload)  # it names a type of Hypothesis, which may not be installed

    assert dengine_sm.NodeStatus in classes
    assert sorted(filter(None, map(problem_of, classes))) == []


def test_a_method_that_is_watched_in_tasks_has_its_own_hints():
    hints = get_type_hints(dengine_sm.Node.execute, localns={"application": application})

    assert [*hints] == ["call", "args", "kwargs", "return"]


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
