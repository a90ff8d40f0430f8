"""How payloads become the function's input, and its results become payloads: by a schema or by a SerDe."""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Callable
from typing import Any

import pulsar

from .loading import SetupError, load

# A character that no int, float or complex is written with.
NOT_A_NUMBER = re.compile(r'[b-dghk-mo-su-xzB-DGHK-MO-SU-XZ"{\[:,]')
IDENTITY = pulsar.IdentitySerDe()


@dataclasses.dataclass(frozen=True)
class Codec:
    schema: Any
    # It takes the client's internal message, because a schema may need the writer's version.
    decode: Callable[[Any], Any]
    encode: Callable[[Any], bytes]


def decode_identity(message: Any) -> Any:
    """What IdentitySerDe returns, without its three exceptions for every text."""
    data = message.data()
    try:
        text = data.decode()
    except UnicodeDecodeError:
        return data
    return text if NOT_A_NUMBER.search(text) else IDENTITY.deserialize(data)


def encode_identity(value: Any) -> bytes:
    data: bytes = value.encode() if type(value) is str else IDENTITY.serialize(value)
    return data


def of_serde(name: str) -> Codec:
    serde_class = load(name or "serde.IdentitySerDe", "the SerDe option")
    if serde_class is pulsar.IdentitySerDe:
        return Codec(pulsar.schema.BytesSchema(), decode_identity, encode_identity)
    serde = serde_class()
    return Codec(pulsar.schema.BytesSchema(), lambda m: serde.deserialize(m.data()), serde.serialize)


def choose(schema_type: str, serde: str, type_class: str, properties: dict[str, str], side: str) -> Codec:
    """Returns the codec of an input or of the output. `side` is `input` or `output`."""
    kind = schema_type.lower()
    if not kind:
        return of_serde(serde)
    if kind in ("json", "avro"):
        if not type_class:
            raise SetupError(f"the {side} schema {kind} needs a Record class; name it with --{side}-type-class-name")
        schema_class = pulsar.schema.JsonSchema if kind == "json" else pulsar.schema.AvroSchema
        schema = schema_class(load(type_class, f"{side}TypeClassName"))
    elif kind in ("string", "bytes", "none"):
        schema = pulsar.schema.StringSchema() if kind == "string" else pulsar.schema.BytesSchema()
    elif "." in schema_type:
        schema = load(schema_type, f"the {side} schema type")(**properties)
    else:
        raise SetupError(f"Python has no schema {schema_type}; use json, avro, string, bytes or a MODULE.CLASS")
    return Codec(schema, getattr(schema, "decode_message", lambda m: schema.decode(m.data())), schema.encode)
