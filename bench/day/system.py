"""Runs example 11 on three brokers, with all services and a MySQL database."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import re
import secrets
import shutil
import socket
import subprocess
import sys
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import sqlalchemy as sa
from examples.demo.system import Shell, environment, kill_processes, stop_deployed_services
from tests.support import brokers
from tests.support.waiting import eventually

from bench.runtime.sides import ROOT
from bench.workflows.load import list_descendants
from sixfold.files import system_file

BROKERS = (1, 2, 3)
SPARED = ("supervisor", "gateway", "worker.1", "mysql.storage.shop.a1")
"""These processes are never killed, so that a leak shows in them."""
COMMAND_TIMEOUT_S = 600.0
RESTART_S = 1.0
DATABASE_PORT = 14306
_KAFKA_SETTINGS = """\
num.network.threads=1
num.io.threads=2
num.replica.fetchers=4
replica.fetch.wait.max.ms=2000
broker.heartbeat.interval.ms=2000
broker.session.timeout.ms=9000
log.retention.check.interval.ms=300000
log.cleaner.backoff.ms=15000
"""
"""Few threads and few idle fetches, because the brokers share one machine.

The other intervals are Kafka's defaults, instead of those of the tests.
"""
_JAVA_OPTIONS = "-XX:-UseG1GC -XX:+UseSerialGC -Xms512m"
"""On two cores, the threads of G1 would compete with the brokers' own."""
_RELEASED = """\
from order_service import functions
from sixfold import App

app = App("shop", functions=(functions.relay, functions.accept, functions.ship, functions.record))
"""
_SHARED = """\
from pathlib import Path

from order_service import functions
from order_service.models import OrderAccepted
from sixfold import App, Context, function

BUG_FLAG = Path(__file__).with_name("bug")


@function(name="shop.invoice", tables={"invoices": int})
async def invoice(order: OrderAccepted, ctx: Context) -> None:
    invoices = ctx.table("invoices", int)
    cents = int(order.total) if BUG_FLAG.exists() else int(order.total * 100)
    invoices.put(order.order_id, await invoices.get(order.order_id, 0) + cents)


app = App("office", functions=(functions.fulfil, functions.add_revenue, invoice))
"""
"""These functions share a process, outside the releases, so that one worker lives all day. A file turns a bug on."""
_SHARED_APP = "order_service.shared"


def report_progress(message: str) -> None:
    print(time.strftime("%H:%M:%S"), message, file=sys.stderr, flush=True)


class System:
    """The processes of a run. All their files are in `directory`."""

    def __init__(self, directory: Path, bootstrap: str) -> None:
        self.directory = directory
        self.shell = Shell(directory / "data", f"kafka://{bootstrap}", directory / "shop")
        self.passphrase_file = directory / "passphrase"
        self.bug_flag = self.shell.repository / "order_service/bug"
        self.database_url = sa.URL.create("mysql+aiomysql")
        self.shop_url = ""
        self.carrier_url = ""
        self._pids: dict[str, int] = {}
        self._stack = contextlib.AsyncExitStack()

    async def call(self, *arguments: str) -> str:
        """Runs `sixfold ARGUMENTS`, and returns its output. Raises StepError."""
        return await self.shell.run(*self.shell.sixfold, *arguments, timeout_s=COMMAND_TIMEOUT_S)

    async def call_with_app(self, *arguments: str) -> Any:
        """Runs `sixfold ARGUMENTS --json` with the functions that share a process, and parses its output."""
        command = ("env", "-C", str(self.shell.repository), *self.shell.sixfold, "--app", _SHARED_APP, *arguments)
        return json.loads(await self.shell.run(*command, "--json", timeout_s=COMMAND_TIMEOUT_S))

    async def export_tables(self, function: str) -> Path:
        """Exports one of the functions that share a process to a new file."""
        path = self.directory / f"{function}-{time.time_ns()}.jsonl"
        await self.call_with_app("tables", "export", function, str(path))
        return path

    def query(self, statement: str) -> list[tuple[Any, ...]]:
        """Reads from the shop's database. It blocks. Raises OperationalError during a failover."""
        url = self.database_url.set(drivername="mysql+pymysql")
        engine = sa.create_engine(url, poolclass=sa.NullPool)
        with engine.connect() as connection:
            return [tuple(row) for row in connection.exec_driver_sql(statement)]

    def list_processes(self) -> dict[str, int]:
        """Returns the pids of the application's servers, the services and the released workers, by name."""
        recorded = system_file.read(self.shell.data_dir)
        assert recorded is not None, "sixfold up has ended"
        processes = {"supervisor": recorded.pid, **recorded.processes, **self._pids}
        for pid in list_descendants(recorded.pid):
            with contextlib.suppress(OSError):  # it has ended
                if title := re.match(r"sixfold (released\.[\w.-]+)", Path(f"/proc/{pid}/cmdline").read_text()):
                    processes[title[1]] = pid
        return processes

    async def start(self) -> None:
        report_progress("starting the services")
        await self._start_services()
        report_progress("creating the database")
        await self._create_database()
        report_progress("releasing the shop")
        await self._create_repository()
        await self._start_shop()

    async def stop(self) -> None:
        await self._stack.aclose()

    async def _start_services(self) -> None:
        self.passphrase_file.touch(mode=0o600)
        self.passphrase_file.write_text(secrets.token_urlsafe())
        os.environ["SIXFOLD_KMS_PASSPHRASE_FILE"] = str(self.passphrase_file)
        await self.call("kms", "init", "--passphrase-file", str(self.passphrase_file))
        self._stack.push_async_callback(stop_deployed_services, self.shell.data_dir)
        self._stack.push_async_callback(self.call, "down")
        await self.call("up", "--detach", "--port", "0")
        await self.call("backup", "start", str(self.directory / "backup"))

    async def _create_database(self) -> None:
        access = json.loads(await self.call("mysql", "create", "shop", "--port", str(DATABASE_PORT), "--json"))
        password = await asyncio.to_thread(Path(access["password_file"]).read_text)
        self.database_url = self.database_url.set(
            username=access["user"], password=password, host=access["host"], port=access["port"], database="shop"
        )

    async def _create_repository(self) -> None:
        project = self.shell.repository
        ignore = shutil.ignore_patterns("__pycache__", ".*", "*.db")
        shutil.copytree(ROOT / "examples/11-order-service", project, ignore=ignore)
        shutil.copytree(ROOT / "examples/05-web-service", project / "storefront", ignore=ignore)
        shutil.copy(Path(__file__).with_name("pipeline.yaml"), project)
        (project / ".gitignore").write_text("__pycache__\nbug\n")
        (project / "order_service/released.py").write_text(_RELEASED)
        (project / "order_service/shared.py").write_text(_SHARED)
        _replace(project / "requirements.txt", "aiosqlite", "aiomysql")
        _replace(project / "order_service/web.py", "app.running()", "app.client()")
        # The example writes to SQLite one event at a time. Here each commit waits for a quorum.
        _replace(
            project / "order_service/functions.py", '"shop.record",', '"shop.record", ordering="key", concurrency=12,'
        )
        _replace(project / "carrier.py", "STOCK_PIECES = 1000", "STOCK_PIECES = 10**9")

        await self.shell.git("init", "--quiet", "--initial-branch", "main")
        await self.call("git", "create", "shop")
        await self.call("git", "setup", str(project), "--remote", "shop")

    async def _start_shop(self) -> None:
        project = self.shell.repository
        self.carrier_url = await self._serve("carrier", "carrier:api")
        os.environ["SHOP_CARRIER_URL"] = self.carrier_url
        os.environ["SHOP_DATABASE_URL"] = self.database_url.render_as_string(hide_password=False)
        await self.shell.run("env", "-C", str(project), sys.executable, "-m", "alembic", "upgrade", "head")

        settings = ("--name", "shop", "--secret", "SHOP_DATABASE_URL", "--env", "SHOP_CARRIER_URL")
        await self.call("release", str(project / "order_service/released.py"), *settings)
        for name in ("worker.1", "worker.2"):
            self._supervise(name, "sixfold", "run", "--shared-process", _SHARED_APP)
        self.shop_url = await self._serve("web", "order_service.web:api")

    async def _serve(self, name: str, application: str) -> str:
        """Runs uvicorn, and returns its URL. The socket stays open during a restart, as with socket activation."""
        listener = self._stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        descriptor = listener.fileno()
        self._supervise(name, "uvicorn", application, f"--fd={descriptor}", "--no-access-log", pass_fds=(descriptor,))
        await eventually(lambda: name in self._pids, f"{name} starts")
        return f"http://127.0.0.1:{listener.getsockname()[1]}"

    def _supervise(self, name: str, *arguments: str, pass_fds: tuple[int, ...] = ()) -> None:
        """Runs `python -m ARGUMENTS` in the project, and starts it again when it ends."""
        variables = environment() | {"SIXFOLD_BUS": self.shell.bus_url, "SIXFOLD_DATA_DIR": str(self.directory / name)}

        async def keep_running() -> None:
            while True:
                with (self.directory / f"{name}.log").open("ab") as log:
                    process = await asyncio.create_subprocess_exec(
                        *(sys.executable, "-m", *arguments),
                        cwd=self.shell.repository,
                        env=variables,
                        stdout=log,
                        stderr=subprocess.STDOUT,
                        pass_fds=pass_fds,
                    )
                self._pids[name] = process.pid
                try:
                    await process.wait()
                except asyncio.CancelledError:
                    kill_processes(list_descendants(process.pid))
                    raise
                await asyncio.sleep(RESTART_S)

        self._stack.callback(asyncio.create_task(keep_running()).cancel)


def _replace(path: Path, old: str, new: str) -> None:
    text = path.read_text()
    assert old in text, f"expected {old!r} in {path}"
    path.write_text(text.replace(old, new))


async def start_brokers(directory: Path) -> str:
    """Starts the brokers that do not run, and returns the bootstrap servers."""
    os.environ["_JAVA_OPTIONS"] = _JAVA_OPTIONS
    return await asyncio.to_thread(
        brokers.start_local, directory / "kafka", len(BROKERS), settings=_KAFKA_SETTINGS, is_quick=False
    )


@contextlib.asynccontextmanager
async def run_system(directory: Path) -> AsyncIterator[System]:
    """Runs the brokers, the services and the shop. The directory stays."""
    report_progress("starting three brokers")
    system = System(directory, await start_brokers(directory))
    async with contextlib.AsyncExitStack() as stack:
        for node in BROKERS:
            stack.callback(brokers.kill_local, directory / "kafka", node)
        stack.push_async_callback(system.stop)
        await system.start()
        yield system
