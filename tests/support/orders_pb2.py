"""Protobuf messages as protoc generates them from an `orders.proto`, here without protoc.

::

    message OrderCancelled { string order_id = 1; }

    message OrderPlaced {
      enum Status { NEW = 0; PAID = 1; }
      message Line { string item = 1; int32 count = 2; optional string note = 3; }
      string order_id = 1;
      int64 amount_cents = 2;
      Status status = 3;
      repeated Line lines = 4;
      map<string, Line> gifts = 5;
      map<string, string> labels = 6;
      optional string coupon = 7;
      optional string country = 8;
      google.protobuf.Timestamp placed_at = 9;
      google.protobuf.Duration grace_period = 10;
      google.protobuf.Int64Value weight_g = 11;
      bytes proof = 12;
      repeated double prices = 13;
      google.protobuf.Timestamp paid_at = 14;
      repeated Status history = 15;
      oneof means { string card = 16; string iban = 17; }
      Line best = 18;
    }
"""

from __future__ import annotations

from typing import Any

from google.protobuf import descriptor_pb2, descriptor_pool, duration_pb2, message_factory, timestamp_pb2, wrappers_pb2

_PROTOBUF = (timestamp_pb2, duration_pb2, wrappers_pb2)
_TYPES = descriptor_pb2.FieldDescriptorProto.Type
_ORDER = "shop.OrderPlaced"


def _add(message: Any, name: str, kind: str, *, repeated: bool = False, optional: bool = False) -> None:
    """Adds a field with the next number. `kind` is a scalar, or the full name of an enum or a message."""
    field = message.field.add(name=name, number=len(message.field) + 1, label=3 if repeated else 1)
    if "." in kind:
        field.type = _TYPES.Value("TYPE_ENUM" if kind.endswith(".Status") else "TYPE_MESSAGE")
        field.type_name = f".{kind}"
    else:
        field.type = _TYPES.Value(f"TYPE_{kind.upper()}")
    if optional:
        field.proto3_optional = True
        field.oneof_index = len(message.oneof_decl)
        message.oneof_decl.add(name=f"_{name}")


def _add_map(message: Any, name: str, kind: str) -> None:
    entry = message.nested_type.add(name=f"{name.title()}Entry")
    entry.options.map_entry = True
    _add(entry, "key", "string")
    _add(entry, "value", kind)
    _add(message, name, f"{_ORDER}.{entry.name}", repeated=True)


def _file() -> Any:
    descriptor = descriptor_pb2.FileDescriptorProto(name="shop/orders.proto", package="shop", syntax="proto3")
    descriptor.dependency.extend(module.DESCRIPTOR.name for module in _PROTOBUF)
    _add(descriptor.message_type.add(name="OrderCancelled"), "order_id", "string")
    order = descriptor.message_type.add(name="OrderPlaced")
    status = order.enum_type.add(name="Status")
    status.value.add(name="NEW", number=0)
    status.value.add(name="PAID", number=1)
    line = order.nested_type.add(name="Line")
    _add(line, "item", "string")
    _add(line, "count", "int32")
    _add(line, "note", "string", optional=True)
    order.oneof_decl.add(name="means")
    _add(order, "order_id", "string")
    _add(order, "amount_cents", "int64")
    _add(order, "status", f"{_ORDER}.Status")
    _add(order, "lines", f"{_ORDER}.Line", repeated=True)
    _add_map(order, "gifts", f"{_ORDER}.Line")
    _add_map(order, "labels", "string")
    _add(order, "coupon", "string", optional=True)
    _add(order, "country", "string", optional=True)
    _add(order, "placed_at", "google.protobuf.Timestamp")
    _add(order, "grace_period", "google.protobuf.Duration")
    _add(order, "weight_g", "google.protobuf.Int64Value")
    _add(order, "proof", "bytes")
    _add(order, "prices", "double", repeated=True)
    _add(order, "paid_at", "google.protobuf.Timestamp")
    _add(order, "history", f"{_ORDER}.Status", repeated=True)
    for name in ("card", "iban"):
        _add(order, name, "string")
        order.field[-1].oneof_index = 0
    _add(order, "best", f"{_ORDER}.Line")
    return descriptor


_POOL = descriptor_pool.Default()
_POOL.AddSerializedFile(_file().SerializeToString())
OrderCancelled: Any = message_factory.GetMessageClass(_POOL.FindMessageTypeByName("shop.OrderCancelled"))
OrderPlaced: Any = message_factory.GetMessageClass(_POOL.FindMessageTypeByName(_ORDER))
Line: Any = OrderPlaced.Line
