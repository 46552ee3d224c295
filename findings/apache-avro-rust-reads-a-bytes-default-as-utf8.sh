#!/usr/bin/env bash
# Rust's apache-avro 0.23.0 reads the default of a `bytes` field as UTF-8, but that of a `fixed` as the specification says.
#
# Expected: the default "\u00ff" is the one byte 255 in both. Seen: the bytes 195 and 191 for `bytes`, without an error.
# A reader gets this value for each record from before the field was added.
#
# Way out: use only ASCII in such a default, or make the field optional.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
cargo init --quiet --vcs none --name finding
cargo add --quiet apache-avro@=0.23.0
cat >src/main.rs <<'RUST'
use apache_avro::{Schema, types::Value};

fn main() {
    let reader = Schema::parse_str(
        r#"{"type": "record", "name": "Masks", "fields": [
            {"name": "a", "type": "bytes", "default": "\u00ff"},
            {"name": "b", "type": {"type": "fixed", "name": "Mask", "size": 1}, "default": "\u00ff"}
        ]}"#,
    );
    print!("{:?}", Value::Record(vec![]).resolve(&reader.unwrap()).unwrap());
}
RUST
found=$(cargo run --quiet)
echo "apache-avro 0.23.0 gives $found"
[ "$found" = 'Record([("a", Bytes([195, 191])), ("b", Fixed(1, [255]))])' ]
