"""A class that forgets `super().__init__()` is told so, and no failing `__init__` is damage."""

import re
from dataclasses import dataclass
from typing import Annotated

import pytest
from support.applications import builder
from support.cli import cli

from dengine_sm import ConfigError, Machine, Part, Secret, command, connect, query
from dengine_sm.application.failures import SchemaError

pytestmark = pytest.mark.one_python

ADVICE = "has no state before super().__init__() is called: make that call the first statement of "


class Plans(Part):
    plans: list[str]
    price: int = 0

    @command
    def add(self, name: str) -> None:
        self.plans.append(name)

    @query
    def names(self) -> list[str]:
        return list(self.plans)


class Shop(Plans, Machine):
    pass


class Forgets(Shop):
    def __init__(self):
        pass


class Reads(Shop):
    def __init__(self):
        self.plans.append("free")


class Assigns(Shop):
    def __init__(self):
        self.price = 5


class CallsTooLate(Shop):
    def __init__(self):
        self.add("free")
        super().__init__()


class Mixin:
    def __init__(self):
        pass


class Mixed(Mixin, Shop):
    def __init__(self):
        super().__init__()
        self.plans = ["free"]


@dataclass
class Generated(Shop):
    pass


MISTAKES = [
    *((cls, f"{cls.__name__}.__init__") for cls in (Forgets, Reads, Assigns, CallsTooLate)),
    (Generated, "Generated.__init__. If a decorator such as @dataclass writes it, remove that"),
    (Mixed, "Mixed.__init__ and of Mixin.__init__"),
]


@pytest.mark.parametrize(("cls", "methods"), MISTAKES)
def test_a_unit_test_names_the_missing_call(cls, methods):
    with pytest.raises(AttributeError, match=re.escape(ADVICE + methods) + "$"):
        cls().names()


@pytest.mark.parametrize(("cls", "methods"), MISTAKES)
async def test_a_start_names_the_missing_call(tmp_path, caplog, cls, methods):
    with pytest.raises(ConfigError, match=re.escape(ADVICE + methods) + "$"):
        await builder(cls, tmp_path).build().start()

    assert "rebuilding" not in caplog.text


def test_check_names_the_missing_call(tmp_path, monkeypatch):
    source = "from dengine_sm import Machine\nclass Shop(Machine):\n    def __init__(self): pass\n"
    (tmp_path / "forgetful.py").write_text(source)
    monkeypatch.syspath_prepend(tmp_path)

    result = cli("check", "forgetful:Shop", code=3)

    assert ADVICE + "Shop.__init__" in result.output


def test_the_corrected_class_serves_the_directory_of_a_refused_one(tmp_path):
    class Corrected(Shop):
        def __init__(self):
            super().__init__()
            self.plans.append("free")

    with pytest.raises(ConfigError, match=re.escape(ADVICE)), connect(Reads, tmp_path) as shop:
        shop.serve()

    with connect(Corrected, tmp_path) as shop, shop.serve():
        assert shop.query(Shop.names) == ["free"]


def test_a_class_without_the_call_serves_the_data_that_it_has(tmp_path):
    with connect(Shop, tmp_path) as shop, shop.serve():
        shop.execute(Shop.add, "free")

    with connect(Forgets, tmp_path) as shop, shop.serve():
        shop.execute(Forgets.add, "paid")
        assert shop.query(Forgets.names) == ["free", "paid"]


def test_a_mixin_may_look_for_a_field_before_the_call():
    class Looks:
        def __init__(self):
            had_plans = hasattr(self, "plans")
            super().__init__()
            self.plans.append(f"had plans: {had_plans}")

    class Looking(Looks, Shop):
        pass

    assert Looking().names() == ["had plans: False"]


async def test_the_deploy_of_a_new_field_names_the_missing_call_even_with_secrets(tmp_path):
    class WithToken(Shop, version=2):
        token: Annotated[str, Secret] = ""

        def __init__(self):
            self.token = "hunter2"

    async with builder(Shop, tmp_path).build():
        pass

    with pytest.raises(SchemaError, match=re.escape(ADVICE + "WithToken.__init__")):
        await builder(WithToken, tmp_path).build().start()


class Fails(Shop):
    def __init__(self):
        super().__init__()
        raise ValueError("hunter2")


class FailsWithSecret(Fails, version=2):
    token: Annotated[str, Secret] = ""


@pytest.mark.parametrize(("cls", "text"), [(Fails, "hunter2"), (FailsWithSecret, r"\(its text is")])
async def test_any_failure_of_init_is_a_mistake_of_the_class(tmp_path, cls, text):
    message = rf"{cls.__name__}\(\) cannot create the first state: ValueError: {text}"

    with pytest.raises(ConfigError, match=message):
        await builder(cls, tmp_path).build().start()
