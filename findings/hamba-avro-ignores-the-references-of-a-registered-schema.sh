#!/usr/bin/env bash
# The registry client of hamba/avro 2.31.0 registers references, but ignores them when it fetches a schema.
#
# Expected: it fetches the version that the reference names. Seen: it fails with "unknown type". If the process has parsed
# any other version of that type before, it takes that one, and returns wrong values without an error.
#
# Way out: fetch the referenced versions just before the schema, or use franz-go's `sr` with one SchemaCache for each id.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
cat >main.go <<'GO'
package main

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"

	"github.com/hamba/avro/v2"
	"github.com/hamba/avro/v2/registry"
)

func main() {
	server := httptest.NewServer(http.HandlerFunc(func(response http.ResponseWriter, request *http.Request) {
		body := map[string]any{"schema": `{"type": "enum", "name": "Country", "symbols": ["NO", "SE"]}`}
		if request.URL.Path == "/schemas/ids/2" {
			body["schema"] = `{"type": "record", "name": "Order", "fields": [{"name": "country", "type": "Country"}]}`
			body["references"] = []registry.SchemaReference{{Name: "Country", Subject: "country", Version: 1}}
		}
		json.NewEncoder(response).Encode(body)
	}))
	client, _ := registry.NewClient(server.URL)
	_, firstError := client.GetSchema(context.Background(), 2)

	avro.MustParse(`{"type": "enum", "name": "Country", "symbols": ["DK", "NO", "SE"]}`)
	schema, _ := client.GetSchema(context.Background(), 2)
	var order map[string]any
	secondError := avro.Unmarshal(schema, []byte{0}, &order)
	fmt.Printf("at first: %v\nafter another version was parsed, NO is read as %v\n", firstError, order["country"])
	if firstError == nil || secondError != nil || order["country"] != "DK" {
		panic("it follows references now")
	}
}
GO
go mod init finding 2>/dev/null
go get github.com/hamba/avro/v2/registry@v2.31.0 2>/dev/null
go run .
