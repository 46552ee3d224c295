"""The previous release and this one work together on one Kafka cluster, as they must while zones are replaced."""

from __future__ import annotations

import contextlib
import json
import logging
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import boto3
import pytest
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError
from tests.support import brokers, counting_app, releases, waiting

from sixfold.catalog import SCHEMAS, load_catalog
from sixfold_events.formats import avro, compatibility

APP = "tests/support/counting_app.py"
"""Each release runs this file as its own commit has it."""
WAIT_S = 180


@pytest.mark.slow
def test_each_of_the_two_releases_reads_the_events_of_the_other(tmp_path: Path) -> None:
    """All event types, by their newest schemas. A directory of schemas that is deleted and frozen again hides no break."""
    schemas = str(SCHEMAS.relative_to(releases.ROOT))
    problems = {}
    for directory in (releases.unpack_previous(tmp_path / "previous", schemas) / schemas).iterdir():
        old, new = (_newest(schema_dir) for schema_dir in (directory, SCHEMAS / directory.name))
        if new is None:
            problems[directory.name] = ["it is gone"]
        elif old != new and (
            reasons := compatibility.explain_incompatibilities(old, new)
            + compatibility.explain_incompatibilities(new, old)
        ):
            problems[directory.name] = reasons
        elif avro.fingerprint(old) != avro.fingerprint(new) and not (SCHEMAS / directory.name / "v2.avsc").exists():
            problems[directory.name] = ["its first version has changed, and a first version does not embed its schema"]
    assert problems == {}


@pytest.mark.slow
def test_no_new_event_type_changes_a_permission_or_a_key(tmp_path: Path) -> None:
    """The previous release would stop at it. Add a field to an existing type instead."""
    schemas = str(SCHEMAS.relative_to(releases.ROOT))
    previous = {path.name for path in (releases.unpack_previous(tmp_path / "previous", schemas) / schemas).iterdir()}
    classes = load_catalog().registry.classes
    assert {name for name, cls in classes.items() if cls.__event__.topic in ("iam.directory", "kms.keys")} <= previous


@pytest.mark.slow
def test_the_checksums_of_released_data_and_schemas_are_those_of_the_release(tmp_path: Path) -> None:
    """Otherwise a file could change together with its checksum."""
    names = ("tests/project/release/stored/0.1.0/SHA256SUMS", "tests/project/release/schemas-0.1.0.sha256")
    previous = releases.unpack_previous(tmp_path / "previous", *names)
    for name in names:
        assert (releases.ROOT / name).read_text() == (previous / name).read_text()


def _newest(directory: Path) -> Any:
    path = max(directory.glob("v*.avsc"), key=lambda schema_path: int(schema_path.stem[1:]), default=None)
    return path and json.loads(path.read_bytes())


class Machine:
    """One release with its own data directory: a gateway, functions and some nodes of the volume."""

    def __init__(self, source: Path, directory: Path, bus: str, without: tuple[str, ...]) -> None:
        self.directory = directory
        self._sixfold = releases.install(releases.build_wheel(source, directory / "wheel"), directory / "venv")
        self._options = ("--bus", bus, "--app", shutil.copy(source / APP, directory))
        self._without = [word for name in (*without, "volume.backup") for word in ("--without", name)]
        self._url = ""

    def __call__(self, *args: str) -> list[Any]:
        printed = releases.run(self._sixfold, *self._options, *args, "--json", cwd=self.directory)
        return [json.loads(line) for line in printed.splitlines()]

    def up(self) -> None:
        [status] = self("up", "--detach", "--port", "0", "--only", "volume", *self._without)
        self._url = status["gateway_url"]
        self("start", *(process["name"] for process in status["processes"]))  # waits for each

    def down(self) -> None:
        if self._url:
            self._url = ""
            self("down")

    async def kms(self, operation: str, **parameters: Any) -> Any:
        """Calls KMS. A call can time out while the partitions of its function move, and is repeated then."""
        token = (self.directory / ".sixfold/credentials/bootstrap.token").read_text().strip()
        key = {"aws_access_key_id": "bootstrap", "aws_secret_access_key": token, "region_name": "local"}

        def call() -> Any:
            with contextlib.closing(
                boto3.client("kms", endpoint_url=self._url, config=Config(retries={"total_max_attempts": 1}), **key)
            ) as kms:
                try:
                    return getattr(kms, operation)(**parameters)
                except (BotoCoreError, ClientError) as error:
                    logging.getLogger(__name__).warning("%s: %s", operation, error)

        return await waiting.eventually(call, f"{operation} succeeds", WAIT_S, every_s=1.0)


@pytest.fixture
def machines(java: None, tmp_path: Path) -> Iterator[tuple[Machine, Machine]]:
    """The previous release and this one, on a broker of their own. A write quorum needs nodes of both."""
    source = releases.unpack_previous(tmp_path / "source", *releases.WHEEL_SOURCES, APP)
    with brokers.local() as bootstrap, contextlib.ExitStack() as stack:
        bus = f"kafka://{bootstrap}"
        old = Machine(source, tmp_path / "old", bus, ("volume.storage.b2", "volume.storage.c1", "volume.storage.c2"))
        new = Machine(
            releases.ROOT, tmp_path / "new", bus, ("volume.storage.a1", "volume.storage.a2", "volume.storage.b1")
        )
        stack.callback(old.down)
        stack.callback(new.down)
        yield old, new


@pytest.mark.kafka
@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.long
@pytest.mark.integrity
async def test_the_previous_release_and_this_one_take_over_each_others_work(machines: tuple[Machine, Machine]) -> None:
    """Tables, keys and the volume: the old one alone, both, then the new one's functions, then the old one's again."""
    old, new = machines
    ciphertexts: list[bytes] = []

    async def use(writing: Machine, reading: Machine) -> None:
        visits = writing.directory / "visits.json"
        visits.write_text("".join(f"{json.dumps({'page': page})}\n" for page in counting_app.PAGES))
        writing("publish", "page.visited", "--file", str(visits))
        key = (await writing.kms("create_key"))["KeyMetadata"]["KeyId"]
        ciphertexts.append((await writing.kms("encrypt", KeyId=key, Plaintext=b"secret"))["CiphertextBlob"])
        for ciphertext in ciphertexts:
            assert (await reading.kms("decrypt", CiphertextBlob=ciphertext))["Plaintext"] == b"secret"
        expected = dict.fromkeys(counting_app.PAGES, len(ciphertexts))
        await waiting.eventually(
            lambda: counting_app.totals(reading("tail", "visits.counted")) == expected,
            "all is counted",
            WAIT_S,
            every_s=3.0,
        )

    old.up()
    await use(old, old)
    old("stop", "volume.writer")
    for name in ("kms", "credentials"):
        shutil.copytree(old.directory / ".sixfold" / name, new.directory / ".sixfold" / name)
    new.up()
    await use(new, old)
    for number, (leaving, staying) in enumerate(((old, new), (new, old)), 1):
        leaving("stop", "functions", "functions.count-visits", "volume.writer")
        staying("start", "functions", "functions.count-visits", "volume.writer")
        await use(leaving, staying)
        assert leaving("volume", "append", "--count", "10", "--timeout", str(WAIT_S))[0]["last_lsn"] == 10 * number
    for machine in machines:
        await waiting.eventually(lambda: _reads(machine) == 20, "all is read", WAIT_S, every_s=1.0)  # noqa: B023


def _reads(machine: Machine) -> int:
    with contextlib.suppress(AssertionError):  # on a busy machine no copy may respond in time
        return len(machine("volume", "read", "--from", "1", "--count", "100")[0]["records"])
    return 0
