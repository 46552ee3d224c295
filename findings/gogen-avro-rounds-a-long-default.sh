#!/usr/bin/env bash
# gogen-avro 10.2.1 rounds the default of a `long` to a double, and stores that of a `fixed` as UTF-8.
#
# Expected: the defaults 9007199254740993 and "\u00ffa", which is the bytes ff 61, as the specification says. Seen:
# 9007199254740992, and c3 bf. Nothing warns. A reader gets these values for each record from before the field was added.
#
# Way out: keep such defaults below 2^53 and within ASCII, or make the field optional.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
cat >limits.avsc <<'JSON'
{"type": "record", "name": "Limits", "fields": [
  {"name": "count", "type": "long", "default": 9007199254740993},
  {"name": "mask", "type": {"type": "fixed", "name": "Mask", "size": 2}, "default": "\u00ffa"}
]}
JSON
cat >main.go <<'GO'
package main

import "fmt"

func main() {
	limits := NewLimits()
	fmt.Printf("%d %x", limits.Count, limits.Mask)
}
GO
go mod init finding 2>/dev/null
go get github.com/actgardner/gogen-avro/v10@v10.2.1 2>/dev/null
go run -mod=mod github.com/actgardner/gogen-avro/v10/cmd/gogen-avro -package main . limits.avsc
found=$(go run -mod=mod .)
echo "gogen-avro 10.2.1 gives the defaults $found"
[ "$found" = "9007199254740992 c3bf" ]
