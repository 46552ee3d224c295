#!/usr/bin/env bash
# In confluent-kafka 2.16.2 for Python, AvroDeserializer refuses a value of under six bytes that its own serializer wrote.
#
# Expected: with the schema id in the header `__value_schema_id`, the value is plain Avro and may have any length. Seen: the
# deserializer still asks for more than the five bytes of the prefix, and raises SerializationError. So a record with one
# number is read or refused depending on how large the number is.
#
# Way out: put the schema id in front of the value, which is the default, if values can be that short.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
python3 -m venv "$work/env"
"$work/env/bin/pip" install --quiet --disable-pip-version-check 'confluent-kafka[avro]==2.16.2'
"$work/env/bin/python" - <<'PY'
import json

from confluent_kafka.schema_registry import SchemaRegistryClient, header_schema_id_serializer
from confluent_kafka.schema_registry.avro import AvroDeserializer, AvroSerializer
from confluent_kafka.serialization import MessageField, SerializationContext, SerializationError

registry = SchemaRegistryClient.new_client({"url": "mock://"})
schema = json.dumps({"type": "record", "name": "Count", "fields": [{"name": "count", "type": "long"}]})
write = AvroSerializer(registry, schema, conf={"schema.id.serializer": header_schema_id_serializer})
read = AvroDeserializer(registry)
seen = {}
for count in (7, 2**34 - 1, 2**34):
    context = SerializationContext("counts", MessageField.VALUE, [])
    value = write({"count": count}, context)
    try:
        seen[len(value)] = read(value, context)
    except SerializationError as error:
        seen[len(value)] = "refused"
        print(error)
print(seen)
assert seen == {1: "refused", 5: "refused", 6: {"count": 2**34}}, "short values are read now"
PY
