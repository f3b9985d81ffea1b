"""Masks the secrets in JSON data that can be recognised by their name, or as part of a URL."""

from __future__ import annotations

from base64 import b64decode, b64encode
from contextlib import suppress
from typing import Any

from dengine_sm._base.text.password_masking import MASK, is_secret_name, masked_urls
from dengine_sm.application._json.writing import object_or_pairs


def masked(value: Any) -> Any:
    """Return JSON data with masks for the credentials in URLs, and for values with secret names."""
    if type(value) is dict:
        # A dict with the key "base64" stands for bytes, which may hold a URL too.
        with suppress(KeyError, TypeError, ValueError):
            text = masked_urls(b64decode(value["base64"], validate=True).decode("latin-1"))
            value = value | {"base64": b64encode(text.encode("latin-1")).decode()}
        return object_or_pairs([masked([*pair]) for pair in value.items()])
    if type(value) is list:
        if len(value) == 2 and type(value[0]) is str and is_secret_name(value[0][-200:]):
            return [masked(value[0]), hidden(value[1])]  # a dict's item, or a header
        return [*map(masked, value)]
    return masked_urls(value) if type(value) is str else value


def hidden(value: Any) -> Any:
    """Return the mask that is shown for a secret value; None and booleans are returned as is."""
    return value if value is None or type(value) is bool else MASK
