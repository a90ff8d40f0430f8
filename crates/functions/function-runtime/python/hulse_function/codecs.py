"""How payloads become the function's input, and its results become payloads: by a schema or by a SerDe."""

from __future__ import annotations

import base64
import contextlib
import dataclasses
import inspect
import re
from collections.abc import Callable
from typing import Any

import _pulsar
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


class ProtobufSchema(pulsar.schema.Schema):  # type: ignore[misc]
    """The schema type `PROTOBUF_NATIVE` for a generated message class. The client lacks it."""

    TYPE = 20

    def __init__(self, message_class: Any) -> None:
        root, found = message_class.DESCRIPTOR, load("google.protobuf.descriptor_pb2.FileDescriptorSet", "Protobuf")()
        files = [root.file]
        for file in files:
            file.CopyToProto(found.file.add())
            files.extend([other for other in file.dependencies if other not in files])
        definition = {
            "fileDescriptorSet": base64.b64encode(found.SerializeToString()).decode(),
            "rootMessageTypeName": root.full_name,
            "rootFileDescriptorName": root.file.name,
        }
        super().__init__(message_class, _pulsar.SchemaType(self.TYPE), definition, "PROTOBUF_NATIVE")

    def encode(self, obj: Any) -> bytes:
        self._validate_object_type(obj)
        return bytes(obj.SerializeToString())

    def decode(self, data: bytes) -> Any:
        return self._record_cls.FromString(data)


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


def custom_schema(schema_class: Any, type_class: str, properties: dict[str, str], side: str) -> Any:
    """Passes the properties as keywords if that is all the class needs, and otherwise what Pulsar passes."""
    signature = inspect.signature(schema_class)
    positional = [p for p in signature.parameters.values() if p.kind in (p.POSITIONAL_ONLY, p.POSITIONAL_OR_KEYWORD)]
    try:
        signature.bind(**properties)
        takes_keywords = bool(properties) or not (type_class and positional and positional[0].default is None)
    except TypeError:
        takes_keywords = False
    if takes_keywords or not positional:
        return schema_class(**properties)
    record_class = load(type_class, f"{side}TypeClassName") if type_class else None
    if len(positional) > 1:
        return schema_class(record_class, properties)
    if record_class is not None or not properties:
        with contextlib.suppress(TypeError):
            return schema_class(record_class)
    return schema_class(properties)


def choose(schema_type: str, serde: str, type_class: str, properties: dict[str, str], side: str) -> Codec:
    """Returns the codec of an input or of the output. `side` is `input` or `output`."""
    kind = schema_type.lower()
    if not kind:
        return of_serde(serde)
    if kind in ("json", "avro", "protobuf_native"):
        if not type_class:
            raise SetupError(f"the {side} schema {kind} needs a Record class; name it with --{side}-type-class-name")
        schema_class = {"json": pulsar.schema.JsonSchema, "avro": pulsar.schema.AvroSchema}.get(kind, ProtobufSchema)
        schema = schema_class(load(type_class, f"{side}TypeClassName"))
    elif kind in ("string", "bytes", "none"):
        schema = pulsar.schema.StringSchema() if kind == "string" else pulsar.schema.BytesSchema()
    elif "." in schema_type:
        schema = custom_schema(load(schema_type, f"the {side} schema type"), type_class, properties, side)
    else:
        raise SetupError(
            f"Python has no schema {schema_type}; use json, avro, protobuf_native, string, bytes or a MODULE.CLASS"
        )
    return Codec(schema, getattr(schema, "decode_message", lambda m: schema.decode(m.data())), schema.encode)
