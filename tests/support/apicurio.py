"""A stand-in for Apicurio Registry, with the calls that its Avro converter and Sixfold make.

The converter uses Apicurio's API v2, and Sixfold uses Confluent's. It checks no compatibility.
"""

from __future__ import annotations

import contextlib
import json
import re
import threading
import urllib.parse
from collections.abc import Iterator
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, HTTPServer
from typing import Any, NamedTuple


class _Schema(NamedTuple):
    text: str
    references: list[dict[str, str]]
    """In Apicurio's form."""


class _Registry(HTTPServer):
    """Ids and versions count from 1."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self._schemas: list[_Schema] = []
        self._ids_by_subject: dict[str, list[int]] = {}

    def register(self, subject: str, schema: _Schema) -> tuple[int, int]:
        """Returns the id and the version."""
        if schema not in self._schemas:
            self._schemas.append(schema)
        schema_id = self._schemas.index(schema) + 1
        ids = self._ids_by_subject.setdefault(subject, [])
        if schema_id not in ids:
            ids.append(schema_id)
        return schema_id, ids.index(schema_id) + 1

    def read(self, path: str) -> object:
        """Returns the response to a GET. Raises LookupError."""
        if match := re.search(r"/ids/(?:global|content)Ids/(\d+)/?(references)?", path):
            schema = self._schemas[int(match[1]) - 1]
            return schema.references if match[2] else json.loads(schema.text)
        if match := re.match(r"/schemas/ids/(\d+)", path):
            return self._describe(int(match[1]))
        if match := re.match(r"/subjects/([^/]+)/versions/?(\w*)", path):
            ids = self._ids_by_subject[match[1]]
            if not match[2]:
                return list(range(1, len(ids) + 1))
            version = len(ids) if match[2] == "latest" else int(match[2])
            return self._describe(ids[version - 1]) | {"subject": match[1], "version": version}
        raise LookupError(path)

    def _describe(self, schema_id: int) -> dict[str, object]:
        schema = self._schemas[schema_id - 1]
        references = [
            {"name": reference["name"], "subject": reference["artifactId"], "version": int(reference["version"])}
            for reference in schema.references
        ]
        return {"id": schema_id, "schema": schema.text, "references": references}


class _Handler(BaseHTTPRequestHandler):
    server: _Registry

    def do_GET(self) -> None:
        try:
            self._respond(self.server.read(urllib.parse.unquote(self.path)))
        except LookupError:
            self._respond({"error_code": 40401, "message": "not found"}, HTTPStatus.NOT_FOUND)

    def do_POST(self) -> None:
        text = self.rfile.read(int(self.headers["Content-Length"])).decode()
        body = json.loads(text)
        if match := re.match(r"/subjects/([^/?]+)", urllib.parse.unquote(self.path)):
            schema_id, version = self.server.register(match[1], _Schema(body["schema"], []))
            self._respond({"id": schema_id, "schema": body["schema"], "subject": match[1], "version": version})
            return
        subject = self.headers["X-Registry-ArtifactId"]
        schema = _Schema(body.get("content", text), body.get("references") or [])
        schema_id, version = self.server.register(subject, schema)
        ids = {"id": subject, "globalId": schema_id, "contentId": schema_id}
        self._respond({"version": str(version), "type": "AVRO", **ids})

    def log_message(self, *_: Any, **__: Any) -> None:
        pass

    def _respond(self, body: object, status: HTTPStatus = HTTPStatus.OK) -> None:
        data = json.dumps(body).encode()
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(data)))
        self.send_header("Connection", "close")
        self.end_headers()
        self.wfile.write(data)


@contextlib.contextmanager
def run() -> Iterator[str]:
    """Yields the URL of an empty registry."""
    with _Registry() as registry:
        threading.Thread(target=registry.serve_forever, daemon=True).start()
        try:
            yield f"http://127.0.0.1:{registry.server_port}"
        finally:
            registry.shutdown()


def build_converter_settings(url: str) -> dict[str, str]:
    """Returns a connector's settings for keys and values in Avro, in Confluent's wire format."""
    options = {
        "url": f"{url}/apis/registry/v2",
        "auto-register": "true",
        "as-confluent": "true",
        "headers.enabled": "false",
        "use-id": "contentId",
    }
    settings = {}
    for converter in ("key.converter", "value.converter"):
        settings[converter] = "io.apicurio.registry.utils.converter.AvroConverter"
        settings |= {f"{converter}.apicurio.registry.{name}": value for name, value in options.items()}
    return settings
