"""What the error of a validator means when it runs again on an argument."""

from __future__ import annotations

import pytest
from support.applications import program

from dengine_sm import connect

PRELUDE = """
import json, pydantic
CODES = {"eur": "EUR"}

class Closed(Exception): ...

def check(value):
    if value == "bad":
        raise KeyError(value)
    return value
"""
SHOP = """
class Shop(Machine):
    count: int = 0

    @command
    def put(self, item: Item) -> int:
        self.count += 1
        return self.count
"""
MODEL = """
class Item(pydantic.BaseModel):
    x: str | list[str] | None

    @pydantic.field_validator("x", mode=%r)
    @classmethod
    def look(cls, x):
        %s
"""
RECORD = """
@dataclasses.dataclass
class Item:
    x: str | list[str] | None

    def __post_init__(self):
        %s
"""
ANNOTATED = """
class Item(pydantic.BaseModel):
    x: Annotated[str, pydantic.AfterValidator(lambda x: CODES[x.lower()])]
"""


def shop_and_item(source, first, changed):
    module = program(PRELUDE, source, SHOP)
    item = module.Item(x=first)
    item.x = changed
    return module.Shop, item


@pytest.mark.parametrize(
    ("source", "changed"),
    [
        (MODEL % ("before", "return check(x)"), "bad"),
        (MODEL % ("before", "if x == 'bad': raise TypeError(x)"), "bad"),
        (MODEL % ("before", "if x == 'bad': raise Closed"), "bad"),
        (MODEL % ("after", "return CODES[x.lower()]"), "bad"),
        (MODEL % ("after", "return x.lower()"), None),
        (ANNOTATED, "bad"),
        (RECORD % "if self.x == 'bad': raise AttributeError", "bad"),
        (RECORD % "CODES[self.x]", "bad"),
    ],
)
def test_a_raise_or_a_failed_check_refuses_the_call(tmp_path, source, changed):
    shop, item = shop_and_item(source, "eur", changed)

    with connect(shop, tmp_path).serve() as connection, pytest.raises(TypeError, match="run again"):
        connection.execute(shop.put, item)


@pytest.mark.parametrize(
    ("source", "first", "result"),
    [
        (MODEL % ("before", "return x.split(',')"), "a,b", ["a", "b"]),
        (MODEL % ("before", "return json.loads(x)"), '["a"]', ["a"]),
        (MODEL % ("before", "return CODES[x]"), "eur", "EUR"),
        (RECORD % "self.x = self.x.split(',')", "a,b", ["a", "b"]),
    ],
)
def test_a_crash_on_a_converted_value_refuses_the_call(tmp_path, source, first, result):
    shop, item = shop_and_item(source, first, result)

    with (
        connect(shop, tmp_path).serve() as connection,
        pytest.raises(TypeError, match=r"a validator of Item raised.*accept its own result"),
    ):
        connection.execute(shop.put, item)


def test_an_instance_refuses_what_a_node_would():
    source = RECORD % "if self.x == 'bad': raise Closed"
    shop, item = shop_and_item(source, "eur", "bad")

    with pytest.raises(TypeError, match="raised Closed"):
        shop().put(item)
