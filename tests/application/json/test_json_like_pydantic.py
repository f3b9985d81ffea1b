"""The JSON of pydantic classes, compared with that of pydantic itself."""

import dataclasses
import json
import random
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from typing import Annotated, Literal
from uuid import UUID

import pydantic
import pytest
from pydantic import (
    AliasChoices,
    AliasPath,
    BaseModel,
    ConfigDict,
    Field,
    PlainSerializer,
    TypeAdapter,
    WrapSerializer,
    computed_field,
    field_serializer,
    model_serializer,
    model_validator,
)
from pydantic.alias_generators import to_camel
from releases.data import samples
from support.effort import EFFORT

from dengine_sm import Page
from dengine_sm._base.text.json_text import HTTP, dumps, loads
from dengine_sm.application._json.exclusions import with_numbers
from dengine_sm.application._json.reading import from_sent_json, from_text
from dengine_sm.application._types import records
from dengine_sm.application._types.values import call_codec
from dengine_sm.application.text import from_json, json_of, json_schema, to_json
from dengine_sm.application.values import type_of

KINDS = {
    "null": [type(None)],
    "boolean": [bool],
    "integer": [int],
    "number": [int, float],
    "string": [str],
    "array": [list],
    "object": [dict],
}


def fits(data, schema, components):
    """Validate by the keywords of JSON Schema that decide the structure."""
    if type(schema) is bool:
        return schema
    if "$ref" in schema:
        return fits(data, components[schema["$ref"].rpartition("/")[2]], components)
    if members := schema.get("anyOf") or schema.get("oneOf"):
        return any(fits(data, one, components) for one in members)
    kinds = schema.get("type", [*KINDS])
    if not any(type(data) in KINDS[one] for one in ([kinds] if type(kinds) is str else kinds)):
        return False
    parts = []
    if type(data) is dict:
        known, others = schema.get("properties", {}), schema.get("additionalProperties", True)
        parts = [(item, known.get(key, others)) for key, item in data.items()]
        parts += [(None, key in data) for key in schema.get("required", ())]
    elif type(data) is list:
        items = schema.get("prefixItems") or [schema.get("items", True)] * len(data)
        parts = [*zip(data, items, strict=True)]
        parts += [(None, data.count(one) == 1) for one in data if schema.get("uniqueItems")]
    return data in schema.get("enum", [data]) and all(fits(*one, components) for one in parts)


def written(hint, value):
    """Return the JSON of a result, after a check against its schema."""
    type_, components = type_of(hint, {}), {}
    stored = call_codec(type_).decode(call_codec(type_).encode(value))
    json_schema(type_, components)  # that of arguments must not be taken for it
    schema = json_schema(type_, components, is_result=True)
    assert fits(json_of(stored), schema, components), (json_of(stored), schema, components)
    return json_of(stored)


LOOK_ALIKE = set[samples.Colour | str], set[pydantic.SecretStr], dict[pydantic.SecretStr, int]
EDGES = [
    (samples.Samples, [samples.samples(1)]),
    (samples.Key, samples.KEYS),
    (int, [True, 10**399, -(2**63) - 1]),
    (float, [False, 3, 5e-324, 1.7976931348623157e308, float("nan")]),
    (Decimal, [Decimal("0E-30"), Decimal("NaN"), Decimal("-Infinity")]),
    (datetime, [datetime.min.replace(tzinfo=UTC), datetime.max.replace(tzinfo=UTC)]),
    (tuple[date, time], [(date.min, time.min), (date.max, time.max)]),
    (timedelta, [timedelta.min, timedelta.max, timedelta(), -timedelta.resolution]),
    (dict[int, list[int | None]], [{True: [False, None]}]),
    (
        tuple[samples.Point, samples.Box[int], bool],
        [(samples.Point(True), samples.Box(True), True)],
    ),
    (set[samples.Colour | str], [{samples.Colour.RED, "RED"}]),
    (set[pydantic.SecretStr], [{*map(pydantic.SecretStr, "ab")}]),
    (dict[pydantic.SecretStr, int], [dict.fromkeys(map(pydantic.SecretStr, "ab"), 1)]),
]


@pytest.mark.parametrize(("hint", "values"), EDGES)
def test_a_result_fits_its_schema_and_is_accepted_as_an_argument(hint, values):
    type_, components = type_of(hint, {}), {}
    schema = json_schema(type_, components)
    for value in values:
        form = written(hint, with_numbers(type_, value))

        assert fits(form, schema, components)
        read = json_of(from_json(type_, loads(dumps(form), HTTP)))
        # A validator changes the name in the samples, and look-alike items merge.
        assert read == form or hint in (samples.Samples, *LOOK_ALIKE)


class Size(Enum):
    SMALL = "s"


# Generated classes. Each maker returns an annotation, and an input that pydantic accepts.

LEAVES = [
    (int, [7, "7", 7.0]),
    (str, ["a", "é", "1e999"]),
    (bool, [True, "no"]),
    (float, [1.5, "2.5"]),
    (Decimal, ["1.50", 3]),
    (date, ["2030-01-31", 86400]),
    (UUID, [str(UUID(int=5))]),
    (Literal["x", 2], ["x", 2]),
    (Annotated[int, PlainSerializer(lambda number: f"#{number}")], [3]),
    (Annotated[Size, PlainSerializer(lambda size: [size.value], when_used="json")], ["s"]),
    (Annotated[timedelta, WrapSerializer(lambda one, inner: {"iso": inner(one)})], ["PT5M"]),
    (pydantic.Base64Str, ["aGk="]),
    (pydantic.HttpUrl, ["https://example.org/a"]),
    (pydantic.SecretStr, ["open"]),
]


def some_type(rng, depth):
    if not depth or rng.random() < 0.3:
        hint, inputs = rng.choice(LEAVES)
        return hint, rng.choice(inputs)
    hint, given = rng.choice([some_class, some_class, some_type])(rng, depth - 1)
    plain = dataclasses.make_dataclass(
        "Plain", [("item", hint)], namespace={"__module__": __name__}
    )
    return rng.choice(
        [
            (hint, given),
            (list[hint], [given, given]),
            (dict[str, hint], {"key": given}),
            (tuple[int, hint], [1, given]),
            (hint | None, rng.choice([given, None])),
            (list[hint] | int, [given]),
            (plain, {"item": given}),
            (pydantic.RootModel[list[hint]], [given]),
        ]
    )


def some_field(rng, name, given, *, is_camel):
    """Return the options of a field, and its part of the input."""
    other = f"{name}X"
    options, part = rng.choice(
        [
            *[({}, {to_camel(name) if is_camel else name: given})] * 3,
            ({"alias": other}, {other: given}),
            ({"validation_alias": other}, {other: given}),
            ({"validation_alias": other, "serialization_alias": f"{name}Y"}, {other: given}),
            ({"validation_alias": AliasChoices(f"{name}Z", other)}, {other: given}),
            ({"validation_alias": AliasPath(other, 1, "in")}, {other: [0, {"in": given}]}),
        ]
    )
    hidden = [{}, {}, {}, {"exclude": True}]
    if hasattr(Field(), "exclude_if"):
        hidden += [{"exclude_if": lambda _: True}, {"exclude_if": lambda _: False}]
    return options | rng.choice(hidden), part


def some_class(rng, depth):
    body, given = {"__annotations__": {}, "__module__": __name__}, {}
    is_camel = rng.random() < 0.3
    for name in ["first_one", "second_one", "third_one"][: rng.randint(1, 3)]:
        body["__annotations__"][name], item = some_type(rng, depth)
        options, part = some_field(rng, name, item, is_camel=is_camel)
        body[name], given = Field(**options), given | part

    def total(self) -> int:
        return 5

    def has_all_keys(cls, data):
        assert type(data) is not dict or len(data) >= len(body["__annotations__"])
        assert type(data) is not dict or all(key[-1] in "XZ" or key in given for key in data)
        return data

    rules = {
        "total": computed_field(total),
        "masked": field_serializer("first_one")(lambda self, value: "***"),
        "wrapped": model_serializer(mode="wrap")(lambda self, inner: {"all": inner(self)}),
        "checked": model_validator(mode="before")(classmethod(has_all_keys)),
    }
    body |= {name: rule for name, rule in rules.items() if rng.random() < 0.2}
    config, name = ConfigDict(alias_generator=to_camel if is_camel else None), f"C{depth}"
    if rng.random() < 0.3:
        return pydantic.dataclasses.dataclass(type(name, (), body), config=config), given
    return type(name, (BaseModel,), body | {"model_config": config}), given


@pytest.mark.parametrize("seed", range(20 * EFFORT))
def test_generated_classes_are_read_and_written_as_by_pydantic(seed):
    cls, given = some_class(random.Random(seed), 2)
    adapter = TypeAdapter(cls)
    expected = adapter.validate_json(json.dumps(given))

    observed = from_json(type_of(cls, {}), json.loads(json.dumps(given), parse_float=Decimal))

    assert expected == observed
    form = json.loads(adapter.dump_json(expected, by_alias=True))
    assert form == written(cls, observed) == json.loads(to_json(observed))
    page = Page([(1, observed)], None)
    assert {"items": [[1, form]], "cursor": None} == written(Page[int, cls], page)
    if "Base64" not in str(adapter.core_schema):  # it does not accept its own result
        records.validate(observed)


# Examples


class Parcel(BaseModel):
    size: Size
    wait: timedelta
    label: bytes


class Insured(Parcel):
    code: str = Field("", exclude=True)
    inner: Parcel | None = None

    @computed_field
    def cents(self) -> int:
        return 100


PARCEL = {"size": Size.SMALL, "wait": timedelta(minutes=90), "label": b"\xff"}
RELEASED = {"size": "SMALL", "wait": "90m", "label": {"base64": "/w=="}}


def test_fields_without_rules_keep_their_forms_and_can_be_sent_back():
    value = Insured(**PARCEL, inner=Parcel(**PARCEL))

    form = written(Insured, value)

    assert form == RELEASED | {"inner": RELEASED, "cents": 100}
    assert value == from_json(type_of(Insured, {}), form)


def test_the_settings_of_a_model_choose_forms():
    class Coded(Parcel, ser_json_bytes="base64", val_json_bytes="base64"):
        pass

    given = {"size": "s", "wait": "PT1H30M", "label": "_w=="}

    assert written(Coded, Coded(**PARCEL)) == RELEASED | {"label": "_w=="}
    for form in (given, RELEASED | {"label": "_w=="}):
        assert from_json(type_of(Coded, {}), form) == Coded(**PARCEL)


def test_the_bytes_setting_of_a_model_holds_for_its_extra_fields():
    class Coded(BaseModel, extra="allow", val_json_bytes="base64"):
        __pydantic_extra__: dict[str, bytes]
        size: Size

    observed = from_json(type_of(Coded, {}), {"size": "SMALL", "label": "_w=="})

    assert observed.model_extra == {"label": b"\xff"}


def test_the_bytes_setting_of_a_model_does_not_hold_for_the_values_after_it():
    class Coded(BaseModel, val_json_bytes="base64"):
        label: bytes

    observed = from_json(type_of(tuple[Coded, bytes], {}), [{"label": "_w=="}, "_w=="])

    assert observed == (Coded(label=b"\xff"), b"_w==")


@pytest.mark.parametrize("keys", [("first_name", "firstName"), ("firstName", "first_name")])
def test_a_field_is_refused_under_both_its_name_and_its_alias(keys):
    class Person(BaseModel, extra="forbid"):
        first_name: str = Field(alias="firstName")

    with pytest.raises(TypeError, match=r"Person\.first_name is given twice"):
        from_json(type_of(Person, {}), dict.fromkeys(keys, "Ann"))


def result_schema(cls):
    components = {}
    json_schema(type_of(cls, {}), components, is_result=True)
    return components[cls.__name__]


def test_the_schema_of_a_result_requires_its_computed_fields():
    assert result_schema(Insured)["required"] == ["size", "wait", "label", "cents"]


@pytest.mark.skipif(not hasattr(Field(), "exclude_if"), reason="this pydantic has no exclude_if")
def test_the_schema_of_a_result_does_not_require_a_field_that_a_dataclass_may_omit():
    @dataclasses.dataclass
    class Line:
        count: int
        note: Annotated[str, Field(exclude_if=lambda note: not note)]

    schema = result_schema(Line)

    assert [*schema["properties"]] == ["count", "note"]
    assert schema["required"] == ["count"]


def test_the_schema_of_a_result_describes_its_extra_fields_as_results():
    class Shelf(BaseModel, extra="allow"):
        __pydantic_extra__: dict[str, Insured]

    form = written(Shelf, Shelf(top=Insured(**PARCEL)))

    assert form == {"top": RELEASED | {"inner": None, "cents": 100}}


def test_keys_and_items_that_differ_only_in_secret_all_arrive():
    class Key(BaseModel, frozen=True):
        secret: int = Field(exclude=True)

    keys = {Key(secret=1): 1, Key(secret=2): 2}

    assert written(dict[Key, int], keys) == [[{}, 1], [{}, 2]] == json.loads(to_json(keys))
    assert written(set[Key], {*keys}) == [{}, {}]


class Comment(BaseModel):
    mail: str = Field(exclude=True)
    replies: list["Comment"] = []

    @field_serializer("replies")
    def first(self, replies) -> "list[Comment]":
        return replies[:1]


def test_a_class_with_rules_may_contain_itself():
    leaf = Comment(mail="a")

    form = written(Comment, Comment(mail="b", replies=[leaf, leaf]))

    assert form == {"replies": [{"replies": []}]}


def test_a_union_takes_the_member_that_uses_most_fields():
    class Short(BaseModel):
        count: int

    class Long(Short):
        size: Size

    type_ = type_of(list[Short | Long], {})
    given = [{"count": 1, "size": "s"}, {"count": 1, "size": "SMALL"}, {"count": "1", "more": 0}]

    assert [*map(type, from_json(type_, given))] == [Long, Long, Short]


def test_a_validator_sees_the_keys_of_a_caller_who_uses_names():
    class Person(BaseModel, validate_by_name=True):
        first_name: str = Field(alias="firstName")

        @model_validator(mode="before")
        @classmethod
        def trim(cls, data):
            return {"first_name": data["first_name"].strip()}

    records.validate(Person(first_name="Ann"))

    assert from_json(type_of(Person, {}), {"first_name": " Ann"}).first_name == "Ann"


def test_an_unknown_field_is_refused_from_a_shell_or_if_the_model_says_so():
    class Open(BaseModel):
        count: int = 0

    class Closed(Open, extra="forbid"):
        pass

    assert from_json(type_of(Open, {}), {"cuont": 1}) == Open()
    with pytest.raises(TypeError, match="Closed has no field cuont"):
        from_json(type_of(Closed, {}), {"cuont": 1})
    with pytest.raises(TypeError, match="Open has no field cuont"):
        from_text(type_of(list[Open], {}), '[{"cuont": 1}]')


class Payment(BaseModel):
    size: Size = Size.SMALL
    amount: Decimal = Field(Decimal("Infinity"), allow_inf_nan=True)
    count: int = 0
    weight: float = 0
    note: str = ""


@pytest.mark.parametrize("size", ["SMALL", "s"])
@pytest.mark.parametrize(
    "given",
    [{"amount": "1e401"}, {"amount": "NaN"}, {"count": "9" * 401}, {"weight": Decimal("1e400")}],
)
def test_limits_hold_whoever_reads_a_number(size, given):
    type_ = type_of(Payment, {})

    assert from_sent_json(type_, {"size": size, "note": "1e401"}, HTTP).note == "1e401"
    with pytest.raises(TypeError, match=r"too large|finite|expected (int|float)"):
        from_sent_json(type_, {"size": size, **given}, HTTP)


def test_a_whole_number_with_a_fraction_is_an_integer_as_in_json_schema():
    observed = from_json(type_of(tuple[int, int | float], {}), [Decimal("2.0"), Decimal("2.0")])

    assert repr(observed) == "(2, 2.0)"
    with pytest.raises(TypeError, match=r"expected int, observed 2\.5"):
        from_json(type_of(int, {}), Decimal("2.5"))
