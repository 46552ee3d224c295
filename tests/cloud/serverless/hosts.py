"""A host in a process of its own, and a catalog that a test writes directly. As a program, this module is that host."""

from __future__ import annotations

import asyncio
import contextlib
import io
import json
import os
import sys
import uuid
import zipfile
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec
from tests.support.waiting import eventually

from sixfold.bus.acls import Acl
from sixfold.machine import clock as clocks
from sixfold.process import Process
from sixfold_functions.serverless import changes
from sixfold_functions.serverless.build.objects import store_code
from sixfold_functions.serverless.catalog import APPLICATIONS, EVENTS, FUNCTIONS, OBJECT_STORE, STATUS, STORE
from sixfold_functions.serverless.model import (
    LIVE,
    Application,
    Canary,
    Configuration,
    Declaration,
    FunctionStatus,
    Version,
)
from sixfold_functions.shared.catalog import Store

ROOT = Path(__file__).parents[3]
EVERYTHING = (Acl("topic", "*", ("Read", "Write", "Describe", "Create")), Acl("group", "*", ("Read", "Describe")))


def rename_topics(suffix: str, assign: Callable[[Any, str, Any], None] = setattr) -> None:
    """Gives the catalog and the status their own topics, so that tests can share a Kafka cluster."""
    stores: list[Store[Any]] = [STORE, STATUS, OBJECT_STORE]
    for store, event in zip(stores, EVENTS, strict=True):
        name = store.topic.name + suffix
        assign(store, "topic", msgspec.structs.replace(store.topic, name=name))
        assign(event, "__event__", event.__event__._replace(topic=name))


class Host:
    """Starts and stops a host. `process` is the test's own, with the same bus and data directory."""

    def __init__(self, process: Process, topic_suffix: str) -> None:
        self.process = process
        self.variables: dict[str, str] = {}
        """For the environment of the next start."""
        self._suffix = topic_suffix
        self._child: asyncio.subprocess.Process | None = None

    @property
    def pid(self) -> int:
        assert self._child is not None
        return self._child.pid

    async def start(self) -> None:
        data_dir = self.process.data_dir
        arguments = ("--data-dir", str(data_dir), "--bus", self.process.bus_url, "run", "--only", "serverless")
        (data_dir / "logs").mkdir(exist_ok=True)
        with (data_dir / "logs" / "serverless.host.log").open("ab") as log:
            self._child = await asyncio.create_subprocess_exec(
                *(sys.executable, "-m", "tests.cloud.serverless.hosts", self._suffix, *arguments, "serverless.host"),
                cwd=ROOT,
                env={**os.environ, **self.variables},
                stdout=log,
                stderr=log,
            )

    async def stop(self, *, kill: bool = False) -> int:
        """Stops the host in order, or with SIGKILL. Returns its exit code."""
        assert self._child is not None
        with contextlib.suppress(ProcessLookupError):
            self._child.kill() if kill else self._child.terminate()
        return await self._child.wait()

    async def publish_version(
        self,
        source: str,
        declarations: Sequence[Declaration],
        *,
        application: str = "shop",
        configuration: Configuration | None = None,
        files: Mapping[str, str] = {},
    ) -> Version:
        """Stores a version whose `app.py` is `source`, without any check. It does not run before `move_alias`."""
        now_ms = clocks.now_ms(self.process.clock)
        owner = (await STORE.read(self.process))[APPLICATIONS].get(application) or Application(
            name=application, id=uuid.uuid4().hex, kind="module", created_at_ms=now_ms
        )
        data = io.BytesIO()
        with zipfile.ZipFile(data, "w") as archive:
            for name, text in {"app.py": source, **files}.items():
                archive.writestr(name, text)
        draft = Version(
            id=uuid.uuid4().hex,
            application=application,
            application_id=owner.id,
            number=0,
            code=await store_code(self.process, owner.id, data.getvalue(), "app.py"),
            configuration=configuration or Configuration(),
            declarations=tuple(declarations),
            acls=EVERYTHING,
            created_at_ms=now_ms,
        )
        publication = changes.publish_version(owner, draft)
        await STORE.write(self.process, *publication.changes)
        return publication.version

    async def move_alias(self, version: Version, canary: Canary | None = None) -> int:
        """Makes `version` the live one. Returns the alias's revision."""
        alias = changes.move_alias(await STORE.read(self.process), version.application, LIVE, version.number, canary)
        await STORE.write(self.process, changes.put_alias(alias))
        return alias.revision

    async def release(self, version: Version, canary: Canary | None = None) -> None:
        """As `move_alias`, and waits until the host has applied it to all functions."""
        revision = await self.move_alias(version, canary)
        for declaration in version.declarations:
            await self.wait_for(declaration.name, lambda status: status.applied_revision == revision)

    async def read_status(self, function: str) -> FunctionStatus | None:
        return (await STATUS.read(self.process))[FUNCTIONS].get(function)

    async def wait_for(self, function: str, condition: Callable[[FunctionStatus], object]) -> FunctionStatus:
        """Returns the first status of `function` that meets `condition`."""

        async def check() -> FunctionStatus | None:
            status = await self.read_status(function)
            return status if status is not None and condition(status) else None

        try:
            status = await eventually(check, f"the status of {function} meets the condition")
        except AssertionError as error:
            error.add_note(json.dumps(msgspec.to_builtins(await self.read_status(function))))
            error.add_note(self.read_logs()[-6000:])
            raise
        assert status is not None
        return status

    def read_logs(self, pattern: str = "*") -> str:
        return "".join(path.read_text() for path in sorted((self.process.data_dir / "logs").glob(f"{pattern}.log")))


if __name__ == "__main__":
    from sixfold.cli.main import main

    rename_topics(sys.argv.pop(1))
    main()
