"""The codecs of scalars, and `identity`, which gives equal keys the same encoded form."""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from types import NoneType
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

import attrs

from dengine_sm.application._types.frozen_dates import plain_class
from dengine_sm.application._types.misfits import IS_REPLAYING
from dengine_sm.application._types.replacements import advice_for, without_time_zone
from dengine_sm.application._types.subclasses import value_to_encode
from dengine_sm.application._types.zones import FIXED, in_zone, name_of

EPOCH = plain_class(datetime).fromtimestamp(0, UTC)
_MICROSECOND = timedelta(microseconds=1)
_ZONE_AT = len("2030-01-31T20:00:00.000000")
_LONGEST_PLAIN = 32
_ZONE = re.compile(r"(?:\d{3}){1,100}")
_INTEGER_DIGITS = 20
_INTEGER_LIMIT = 10**_INTEGER_DIGITS


def with_class(value: Any) -> str:
    """Describe a value for an error message: its `repr`, and its class unless that is obvious."""
    text = f"{value!r:.80}"
    cls = type(value)
    if cls.__module__ == "builtins" or IS_REPLAYING.get():
        return text
    is_named = re.match(rf"[\w.<>]*\b{re.escape(cls.__name__)}\b", text)
    return text if is_named else f"{text} of the class {cls.__name__}"


def identity(value: Any) -> Any:
    """Return data that is the same for all equal scalars, such as `1`, `True` and `1.0`.

    Raises:
        TypeError: the value equals no scalar.
    """
    if isinstance(value, int) and -_INTEGER_LIMIT < value < _INTEGER_LIMIT:
        return int(value)

    if isinstance(value, str):
        return (
            str.__str__(value) if value.isascii() else {"s": value.encode(errors="surrogatepass")}
        )

    if isinstance(value, int | float | Decimal):
        return _number(Decimal.from_float(value) if isinstance(value, float) else Decimal(value))
    if value is None or isinstance(value, bytes):
        return value and bytes(value)
    if isinstance(value, datetime):
        return {"t": (value - EPOCH) // _MICROSECOND}
    if isinstance(value, timedelta):
        return {"d": value // _MICROSECOND}
    if isinstance(value, UUID):
        return {"u": value.bytes}

    raise TypeError(f"expected a number, text, bytes or a time, observed {with_class(value)}")


def _number(value: Decimal) -> Any:
    """Return `identity` of a number, which is the same for equal ones such as 1.5 and 1.50.

    `Decimal.normalize` is not used, because it rounds to the precision of the decimal context.
    """
    sign, digits, exponent = value.as_tuple()
    if not isinstance(exponent, int):
        return {"n": "NaN" if value.is_nan() else str(value)}
    significant = bytes(digits).rstrip(b"\0")
    exponent += len(digits) - len(significant)
    if not significant or (exponent >= 0 and len(significant) + exponent <= _INTEGER_DIGITS):
        return int(value) if significant else 0
    return {"n": [sign, significant, exponent]}


@attrs.frozen
class Codec:
    """Turns values into CBOR's data and back; each function raises TypeError for a wrong type."""

    encode: Callable[[Any], Any]
    """Returns the data to store for a value. The value must have the exact class, because an
    instance of a subclass would be decoded as an instance of the base class. `subclasses.py` has
    the exceptions.
    """
    decode: Callable[[Any], Any]
    identify: Callable[[Any], Any] = identity
    """Returns the data by which a value is looked up as a key; it is the same for equal values."""


def checker(*classes: type) -> Callable[[Any], Any]:
    """Return a function that checks that a value's class is one of `classes`, and no subclass.

    The function returns the value, or raises TypeError. Freezegun's dates count as plain ones.
    """
    accepted = frozenset(classes)
    name = classes[0].__name__

    def check(value: Any) -> Any:
        if type(value) in accepted or plain_class(type(value)) in accepted:
            return value
        raise TypeError(
            f"expected {name}, observed {with_class(value)}{advice_for(value, classes)}"
        )

    return check


def converted(cls: type, encode: Callable[[Any], Any], decode: Callable[[Any], Any]) -> Codec:
    """Return the codec of a class that CBOR lacks, given its conversions to data and back."""
    check = checker(cls)

    def decoded(data: Any) -> Any:
        try:
            return decode(data)
        except (ValueError, ArithmeticError, AttributeError, LookupError) as exc:
            raise TypeError(f"expected {cls.__name__}, observed {data!r:.80}") from exc

    return Codec(lambda value: encode(check(value)), decoded)


def _converted_to(classes: tuple[type, ...], value: object) -> Any:
    """Return the plain value of a subclass's instance if `classes` has its class, or else raise."""
    plain = value_to_encode(value)
    return plain if type(plain) in classes else checker(*classes)(value)


_check_text = checker(str)


def _encode_text(value: Any) -> Any:
    if type(value) is not str:
        value = _converted_to((str,), value)

    if not value.isascii():
        try:
            value.encode()
        except UnicodeEncodeError:
            text = f"expected text that has a UTF-8 form, observed {value!a:.80}"
            raise TypeError(text) from None
    return value


def _aware(value: datetime) -> str:
    """Encode an aware datetime as ISO 8601 text, with the name of its zone if that has a name.

    The name follows the microseconds, as three decimal digits for each byte. Python's parser
    ignores such digits, so it still reads the right instant and offset.
    """
    if (offset := value.utcoffset()) is None:
        raise without_time_zone(value)
    if type(value.tzinfo) in FIXED or not (name := name_of(value, offset).encode()):
        return value.isoformat()
    text = value.isoformat(timespec="microseconds")
    return text[:_ZONE_AT] + "%03d" * len(name) % tuple(name) + text[_ZONE_AT:]


def _zoned(text: str) -> datetime:
    value = EPOCH.fromisoformat(text)  # gives a plain `datetime`, also under freezegun
    if len(text) > _LONGEST_PLAIN and (digits := _ZONE.match(text, _ZONE_AT)) and value.tzinfo:
        # This host may lack the zone, or have other rules for it. The instant is right even then.
        with suppress(LookupError, ValueError, OSError, OverflowError):
            zone = ZoneInfo(bytes(map(int, re.findall("...", digits[0]))).decode())
            for candidate in in_zone(value, zone):
                if candidate.utcoffset() == value.utcoffset():
                    return candidate
            return value.astimezone(zone)
    return value


def without_zone(text: str) -> str:
    """Remove the zone's name from an encoded datetime, so that only the UTC offset is left."""
    return datetime.fromisoformat(text).isoformat()


def _time_text(value: time) -> str:
    if value.tzinfo is not None and value.utcoffset() is None:
        raise TypeError(f"expected a time with no zone or a fixed offset, observed {value!r}")
    return value.isoformat()


def _identify_time(value: Any) -> Any:
    moment = datetime.combine(EPOCH, checker(time)(value), UTC)
    if (offset := value.utcoffset()) is None:
        return {"T": (moment - EPOCH) // _MICROSECOND}
    return {"Z": (moment - offset - EPOCH) // _MICROSECOND}


def _decimal(data: Any) -> Decimal:
    """Decode a `Decimal` from text, or from an `int` or `bool` that was stored or sent for it."""
    return Decimal(data if type(data) in (int, bool) else _check_text(data))


def _native(cls: type) -> Codec:
    classes = ACCEPTED.get(cls, (cls,))

    def encode(value: Any) -> Any:
        return value if type(value) in classes else _converted_to(classes, value)

    return Codec(encode, checker(*classes))


AWARE = converted(plain_class(datetime), _aware, _zoned)
_DATE = converted(plain_class(date), date.isoformat, plain_class(date).fromisoformat)
_TIME = converted(time, _time_text, time.fromisoformat)
ACCEPTED: dict[type, tuple[type, ...]] = {int: (int, bool), float: (float, int, bool)}
"""The classes whose values a numeric annotation accepts, as in mypy."""
SCALARS: dict[type, Codec] = {
    **{cls: _native(cls) for cls in (int, float, bool, bytes, NoneType)},
    str: Codec(_encode_text, _check_text),
    plain_class(datetime): AWARE,
    plain_class(date): attrs.evolve(_DATE, identify=lambda value: {"D": _DATE.encode(value)}),
    time: attrs.evolve(_TIME, identify=_identify_time),
    timedelta: converted(
        timedelta, lambda value: value // _MICROSECOND, lambda data: data * _MICROSECOND
    ),
    Decimal: converted(Decimal, str, _decimal),
    UUID: converted(UUID, lambda value: value.bytes, lambda data: UUID(bytes=data)),
}
