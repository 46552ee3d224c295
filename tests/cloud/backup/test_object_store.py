"""The client of S3 against a server that fails as scripted, and the search for the newest restore point."""

from __future__ import annotations

import http.server
import os
import random
import threading
import time
import uuid
from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.support.object_store import MemoryStore

from sixfold_functions.backup import archive
from sixfold_functions.backup.errors import BackupError
from sixfold_functions.shared.root_key import file_format
from sixfold_functions.shared.stores import object_store


class Server(http.server.ThreadingHTTPServer):
    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.objects: dict[str, bytes] = {}
        self.faults: list[str] = []
        """What happens to the next PUT requests."""
        self.closing = threading.Event()


class Handler(http.server.BaseHTTPRequestHandler):
    server: Server

    def do_PUT(self) -> None:
        fault = self.server.faults.pop(0) if self.server.faults else ""
        data = self.rfile.read(int(self.headers["Content-Length"]))
        if fault == "stall":
            self.server.closing.wait()
        elif fault == "conflict":
            self.respond(409)
        elif fault == "no bucket":
            self.respond(404)
        elif self.headers["If-None-Match"] and self.path in self.server.objects and fault != "no condition":
            self.respond(412)
        else:
            if fault == "slow":  # a link with twice the lowest speed
                time.sleep(len(data) / object_store.UPLOAD_BYTES_PER_S_MIN / 2)
            self.server.objects[self.path] = data
            self.respond(500 if fault == "lost response" else 200)

    def do_GET(self) -> None:
        self.respond(200 if self.path in self.server.objects else 404, self.server.objects.get(self.path, b""))

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        self.respond(200, b"<DeleteResult><Deleted><Key>probe</Key></Deleted></DeleteResult>")

    def respond(self, status: int, body: bytes = b"") -> None:
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("ETag", '"1"')
        self.send_header("Last-Modified", self.date_time_string())
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_args: object) -> None:
        pass


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> Iterator[Server]:
    with Server() as server:
        monkeypatch.delenv("AWS_ENDPOINT_URL", raising=False)
        monkeypatch.setenv("AWS_ENDPOINT_URL_S3", f"http://127.0.0.1:{server.server_port}")
        monkeypatch.setenv("AWS_ACCESS_KEY_ID", "somebody")
        monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "secret")
        thread = threading.Thread(target=server.serve_forever, args=(0.02,))
        thread.start()
        yield server
        server.closing.set()
        server.shutdown()
        thread.join()


def open_bucket() -> object_store.Store:
    return object_store.open_store(f"s3://bucket-{uuid.uuid4().hex}")


@pytest.mark.parametrize("fault", ["lost response", "conflict", "stall", "slow"])
def test_an_object_is_created_in_spite_of_a_fault(server: Server, monkeypatch: pytest.MonkeyPatch, fault: str) -> None:
    monkeypatch.setattr(object_store, "STALL_S", 1)
    data = bytes(300_000 if fault == "slow" else 1)
    store = open_bucket()
    server.faults = [fault] * (3 if fault == "slow" else 1)
    assert store.create("one", data)
    server.faults = []
    assert not store.create("one", b"other")
    assert store.read("one") == data


def test_a_write_names_a_missing_bucket(server: Server) -> None:
    server.faults = ["no bucket"]
    with pytest.raises(object_store.StoreError, match="the bucket or directory does not exist"):
        open_bucket().create("one", b"")


def test_a_server_without_conditional_writes_is_rejected(server: Server) -> None:
    backup_archive = archive.Archive(open_bucket(), file_format.new(os.urandom))
    backup_archive.check_conditional_writes()
    server.faults = ["no condition"] * 2
    with pytest.raises(BackupError, match="ignores the header If-None-Match"):
        backup_archive.check_conditional_writes()


def test_the_search_for_the_newest_point_lists_few_names_and_survives_a_wrong_hint() -> None:
    listed = []

    class CountingStore(MemoryStore):
        def names(self, prefix: str = "", after: str = "") -> list[object_store.ObjectInfo]:
            listed.append(len(items := super().names(prefix, after)))
            return items

    store = CountingStore()
    backup_archive = archive.Archive(store, file_format.new(os.urandom))
    for sequence in range(1, 5001):
        assert backup_archive.add_point(sequence, b"point")
        if sequence % 125 in (0, 1):
            assert archive.find_newest_sequence(store) == sequence
    assert max(listed) <= 1000, "one response of S3"

    store.delete("points/000000004999")
    for hint in (b"", b"damaged", b"-1", b"17", b"4999", b"6000"):
        store.replace("recent", hint)
        assert archive.find_newest_sequence(store) == 5000


def test_a_directory_lists_the_names_behind_any_name(tmp_path: Path) -> None:
    rng = random.Random(1)
    names = {"/".join(rng.choices(["a", "a-", "a0", "b"], k=3)) for _ in range(20)}
    store = object_store.open_store(str(tmp_path))
    for name in names:
        store.create(name, b"")
    for after in {name[:end] for name in names for end in range(9)}:
        assert [item.name for item in store.names(after=after)] == sorted(name for name in names if name > after)
