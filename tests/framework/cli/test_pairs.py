"""Each command that executes or moves a function keeps its promise on an application that has all features."""

from __future__ import annotations

import contextlib
import importlib.metadata
import json
import re
import shutil
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import sqlalchemy as sa
from tests.conftest import missing
from tests.framework.cli import pairs_app
from tests.framework.cli.commands import Sixfold, protect_root_key, read_until
from tests.support import commandline, postgresql
from tests.support.timeouts import HANG_TIMEOUT_S
from tests.support.tree import run_detached, start_detached
from tests.support.waiting import eventually_sync

from sixfold_functions.shared.programs import debian

SERVICES = {"audit", "deploy", "git", "iam", "kms", "mysql", "pipeline", "pr", "volume"}
"""Their commands do not act on a user's functions."""
UNRELATED = {
    "": "completion dashboard doctor gc init logs publish status tail top trace",
    "backup": "start status stop verify",
    "clock": "confirm",
    "dlq": "delete list show",
    "events": "list sample",
    "functions": "list",
    "generate": "acls asyncapi controller function keda",
    "releases": "list show",
    "schemas": "check diff freeze register",
    "tables": "get list scan",
    "tls": "ca",
    "topics": "apply create delete list show",
    "workflows": "list show",
    "zones": "promote",
}
"""The commands of each group that neither execute nor move a function."""
PROMISES: dict[str, str] = {}
UP = ("--only", "kms", "--shared-process")


def checks[T: Callable[..., None]](promises: dict[str, str]) -> Callable[[T], T]:
    """Declares the commands that a test runs, each with the words of its help that it checks."""
    PROMISES.update(promises)
    return lambda test: pytest.mark.slow(pytest.mark.integrity(test))


def test_each_command_is_classified_and_makes_the_promise_that_is_checked() -> None:
    commands = {command.name: command for command in commandline.commands() if command.path[0] not in SERVICES}
    unrelated = [f"{group} {name}".strip() for group, names in UNRELATED.items() for name in names.split()]
    assert sorted(commands) == sorted([*PROMISES, *unrelated]), "add a test with @checks, or list it in UNRELATED"
    for name, promise in PROMISES.items():
        assert promise in " ".join(commands[name].command.help.split()), name


class Shop:
    """The application in `directory`, with its database."""

    def __init__(self, directory: Path, url: str = "") -> None:
        self.sixfold = Sixfold(directory / "data")
        self.url = url or f"sqlite:///{directory}/shop.db?timeout={HANG_TIMEOUT_S}"
        self.engine = sa.create_engine(self.url, poolclass=sa.NullPool)
        pairs_app.metadata.create_all(self.engine)
        self.file = directory / "shop" / "pairs_shop.py"
        self.new_file = directory / "new" / self.file.name
        source = Path(pairs_app.__file__).read_text().replace('URL = ""', f"URL = {self.url!r}")
        for version, file in enumerate((self.file, self.new_file), 1):
            file.parent.mkdir()
            file.write_text(source.replace("VERSION = 1", f"VERSION = {version}"))
        self.app = ("--app", str(self.file))
        self.orders: list[str] = []

    def call(self, *args: str, code: int = 0) -> str:
        """Returns both outputs of a command in one line. It imports the application again."""
        with mock.patch.object(sys, "path", [*sys.path]):
            result = self.sixfold.run(*args)
        sys.modules.pop(self.file.stem, None)
        assert result.returncode == code, result.stdout + result.stderr
        return " ".join((result.stdout + result.stderr).split())

    def order(self) -> str:
        order = f"o-{len(self.orders):02}"
        self.orders.append(order)
        with self.engine.begin() as connection:
            pairs_app.outbox.add(connection, pairs_app.Ordered(order=order))
        return order

    def read_rows(self, table: sa.Table) -> list[Any]:
        with self.engine.connect() as connection:
            return list(connection.execute(table.select()))

    def read_journal(self, action: str) -> list[str]:
        return sorted(row.order_id for row in self.read_rows(pairs_app.journal) if row.action == action)

    def read_events(self, topic: str) -> list[Any]:
        return list(map(json.loads, self.sixfold.run_ok("tail", topic, "--count", "1000", "--json").splitlines()))

    def read_reports(self, order: str) -> set[str]:
        reports = [event["data"] for event in self.read_events("pairs.reported")]
        return {report["text"] for report in reports if report["order"] == order}

    def read_state(self) -> list[Any]:
        """Returns what a dry run must not change."""
        rows = [self.read_rows(table) for table in (pairs_app.journal, pairs_app.inbox.table, pairs_app.outbox.table)]
        topics = ("pairs.booked", "pairs.reminded", "pairs.billed", "pairs.reported")
        return [rows, *({event["id"] for event in self.read_events(topic)} for topic in topics)]

    def wait_for_orders(self, version: int = 1) -> None:
        """Checks that each order takes effect once in each feature, the last one by `version`."""
        last = self.orders[-1]
        eventually_sync(lambda: len(self.read_journal("ship")) >= len(self.orders), "all orders are shipped")
        eventually_sync(lambda: len(self.read_reports(last)) >= 2, "the order is charged")
        eventually_sync(lambda: not self.read_rows(pairs_app.outbox.table), "the outbox is empty")
        assert self.read_reports(last) == {f"booked by {version}", f"charged to 4111 by {version}"}
        assert self.read_journal("book") == self.read_journal("ship") == self.orders
        eventually_sync(lambda: len(self.read_values("counts")) == len(self.orders), "all orders are counted")
        assert self.read_values("counts") == self.read_values("days") == [1] * len(self.orders)

    def read_values(self, table: str) -> list[int]:
        return [row["value"] for row in self.sixfold.json("tables", "scan", "count", table)["rows"]]

    @contextlib.contextmanager
    def fail(self, action: str) -> Iterator[None]:
        with self.engine.begin() as connection:
            connection.execute(pairs_app.failing.insert().values(action=action))
        yield
        with self.engine.begin() as connection:
            connection.execute(pairs_app.failing.delete())

    @contextlib.contextmanager
    def run(self, *options: str) -> Iterator[Shop]:
        """Runs a new system, which has handled one order."""
        with run_detached(self.sixfold, *self.app, *options):
            self.call("kms", "create-key", "--alias", "alias/cards")
            self.order()
            self.wait_for_orders()
            yield self


@pytest.fixture(scope="module")
def shop(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shop]:
    with Shop(tmp_path_factory.mktemp("pairs")).run(*UP) as running:
        yield running


@checks({"invoke": "The transaction of an inbox is rolled back. The handler's other resources are real"})
def test_invoke_shows_the_results_of_new_code_and_changes_nothing(shop: Shop) -> None:
    state = shop.read_state()
    for name, topic, expected in (
        ("book", "pairs.ordered", "booked by 2"),
        ("count", "pairs.booked", "row counts"),
        ("charge", "pairs.billed", "charged to 4111 by 2"),
    ):
        position = "{topic}:{partition}:{offset}".format_map(shop.read_events(topic)[0])
        output = shop.call("invoke", f"{shop.new_file}:{name}", "--from", position)
        assert expected in output
        assert "resources are real" in output
        assert "secret" not in output
    for name, reason in (("book", "without an inbox"), ("relay", "found the relay"), ("fulfil", "is a workflow")):
        data = shop.call("events", "sample", "schedule.fired") if name == "relay" else '{"order": "x"}'
        assert reason in shop.call("invoke", f"{shop.new_file}:{name}", "--data", data, "--emit", code=2)
    assert shop.read_state() == state


@checks({"record": "to a file", "replay": "The handler's resources are real. A function with an inbox is rejected"})
def test_replay_reports_differences_and_changes_nothing(shop: Shop, tmp_path: Path) -> None:
    state = shop.read_state()
    for name, code, expected in (
        ("book", 2, "without an inbox"),
        ("relay", 2, "found the relay"),
        ("count", 0, "no difference"),
        ("charge", 1, "charged to 4111 by 2"),
    ):
        shop.call(*shop.app, "record", name, "--output", str(tmp_path / name))
        output = shop.call("replay", str(tmp_path / name), f"{shop.new_file}:{name}", code=code)
        assert expected in output
        assert "resources are real" in output
    assert shop.read_state() == state


@checks({"workflows check": "No step runs, and nothing is changed", "workflows cancel": "can undo its steps"})
def test_a_check_runs_no_step_and_a_cancellation_undoes_once(shop: Shop) -> None:
    state = shop.read_state()
    shop.call("workflows", "check", str(shop.new_file))
    assert shop.read_state() == state
    shop.call("workflows", "cancel", "fulfil", "o-00")
    assert eventually_sync(lambda: shop.read_journal("recall"), "the order is recalled") == ["o-00"]


@checks({"dlq redrive": "back to the function that failed", "workflows resume": "from their failed steps"})
def test_a_failed_transaction_takes_effect_once_when_it_is_repeated(shop: Shop) -> None:
    with shop.fail("book"):
        order = shop.order()
        eventually_sync(
            lambda: "cannot book" in shop.call(*shop.app, "dlq", "list", "book", "--json"), "the event has failed"
        )
    with shop.fail("ship"):
        shop.call(*shop.app, "dlq", "redrive", "book", "--all")
        eventually_sync(lambda: '"failed"' in shop.call("workflows", "list", "--json"), "the run has failed")
    shop.call("workflows", "resume", "fulfil", order)
    shop.wait_for_orders()


@checks({"pause": "committed their results and stopped", "resume": "Its workers continue"})
def test_a_paused_relay_leaves_its_rows(shop: Shop) -> None:
    shop.call(*shop.app, "pause", "relay")
    shop.orders.append(order := f"o-{len(shop.orders):02}")
    shop.call(*shop.app, "publish", "pairs.ordered", "--data", json.dumps({"order": order}))
    eventually_sync(lambda: order in shop.read_journal("ship"), "the order is shipped, which needs no relay")
    assert len(shop.read_rows(pairs_app.outbox.table)) == 1
    shop.call(*shop.app, "resume", "relay")
    shop.wait_for_orders()


@checks({"rewind": "to handle events again"})
def test_a_rewind_builds_state_again_and_says_that_an_inbox_skips_events(shop: Shop) -> None:
    state = shop.read_state()
    reports = len(shop.read_events("pairs.reported"))
    for name in ("book", "count"):
        shop.call(*shop.app, "pause", name)
        plan = shop.call(*shop.app, "rewind", name, "--to", "earliest", "--tables", "empty", "--force")
        assert ("its inbox still knows" in plan) == (name == "book")
        shop.call(*shop.app, "resume", name)
    eventually_sync(lambda: len(shop.read_events("pairs.reported")) >= 2 * reports, "the outputs are repeated")
    shop.wait_for_orders()
    assert shop.read_state() == state


@checks({"tables repair": "A function with resources is rejected"})
def test_a_repair_does_not_use_a_database_or_run_a_step(shop: Shop) -> None:
    for name, reason in (("book", "has an inbox"), ("relay", "an outbox"), ("fulfil", "workflow")):
        assert reason in shop.call(*shop.app, "tables", "repair", name, "unread", "--allow-side-effects", code=2)


@checks({"tables export": "The function can run meanwhile", "tables import": "It sends no event"})
def test_an_import_changes_only_its_rows_and_refuses_a_workflow(shop: Shop, tmp_path: Path) -> None:
    state = shop.read_state()
    for name in ("book", "count", "fulfil"):
        shop.call(*shop.app, "tables", "export", name, str(tmp_path / name))
    assert "workflow" in shop.call(*shop.app, "tables", "import", "fulfil", str(tmp_path / "fulfil"), code=2)
    for value in (7, 1):
        (tmp_path / "rows").write_text(json.dumps({"table": "counts", "key": "o-00", "value": value}))
        shop.call(*shop.app, "tables", "import", "count", str(tmp_path / "rows"))
        assert shop.read_values("counts")[0] == value
    assert shop.read_state() == state
    shop.order()
    shop.wait_for_orders()


@pytest.mark.long
@checks({"up": "Start the whole system", "down": "all processes have ended", "run": "Run functions"})
@checks(
    {
        "stop": "They stay stopped",
        "start": "Start stopped processes",
        "grow": "Give a function with state more partitions",
    }
)
def test_functions_continue_in_other_processes_and_with_more_partitions(tmp_path: Path) -> None:
    with Shop(tmp_path).run("--only", "kms") as shop:
        shop.call("stop", "functions.relay", "functions.book")
        shop.order()
        shop.call("start", "functions.book")
        assert len(shop.read_rows(pairs_app.outbox.table)) == 1
        shop.call("start", "functions.relay")
        shop.wait_for_orders()

        shop.call("down")
        shop.order()
        source = shop.file.read_text().replace(
            'booked", key="order", partitions=2', 'booked", key="order", partitions=10'
        )
        shop.file.write_text(source)
        shop.call(*shop.app, "topics", "apply", "--allow-partitions")
        key_by = 'key_by={Booked: "order"}'
        assert key_by in shop.call(*shop.app, "grow", "count", "--partitions", "10")
        shop.call("resume", "count")
        shop.file.write_text(source.replace("windows=DAYS", f"windows=DAYS, {key_by}"))
        start_detached(shop.sixfold, "--only", "kms")
        shop.sixfold.start("run", "--shared-process", str(shop.file))
        shop.wait_for_orders()


@pytest.mark.long
@checks({"backup restore": "Bring a system back"})
def test_a_restored_system_continues_with_its_database(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    shop = Shop(tmp_path)
    monkeypatch.setenv("CREDENTIALS_DIRECTORY", str(protect_root_key(shop.sixfold)))
    options = ("--only", "kms,backup", "--shared-process")
    with shop.run(*options):
        shop.call("backup", "start", str(tmp_path / "store"))
    shop.order()
    shop.sixfold = Sixfold(tmp_path / "restored")
    shop.call("backup", "restore", str(tmp_path / "store"))
    relay = shop.sixfold.start("run", f"{shop.file}:relay")
    [statement, *_] = re.findall(r"UPDATE [^']*'[^']*'", read_until(relay, "UPDATE").replace("\\", ""))
    relay.terminate()
    relay.communicate(timeout=HANG_TIMEOUT_S)
    with shop.engine.begin() as connection:
        connection.exec_driver_sql(statement)  # moves the outbox to the new bus
    with run_detached(shop.sixfold, *shop.app, *options):
        shop.wait_for_orders()


@pytest.fixture
def unreleased_shop(tmp_path: Path) -> Iterator[Shop]:
    """A sandbox cannot reach a file of SQLite. The project has copies of its packages, so it needs no index."""
    with contextlib.ExitStack() as stack:
        try:
            server = stack.enter_context(postgresql.run(tmp_path))
        except debian.PackageError as error:
            missing(str(error))
        shop = Shop(tmp_path, server.get_url())
        shop.file.with_name("requirements.txt").write_text("sixfold[services]\n")
        for package in ("sqlalchemy", "psycopg", "psycopg-binary"):
            for file in importlib.metadata.files(package) or ():
                if file.suffix != ".pyc":
                    (shop.file.parent / file).parent.mkdir(parents=True, exist_ok=True)
                    shutil.copy(file.locate(), shop.file.parent / file)
        stack.enter_context(run_detached(shop.sixfold, "--only", "serverless,kms"))
        shop.call("kms", "create-key", "--alias", "alias/cards")
        policy = tmp_path / "policy.json"
        statement = {"Effect": "Allow", "Action": "kms:*", "Resource": "*"}
        policy.write_text(json.dumps({"Version": "2012-10-17", "Statement": [statement]}))
        shop.call("iam", "roles", "create", "shop", "--for-application", "shop", "--policy", str(policy))
        yield shop


@pytest.mark.long
@pytest.mark.timeout(900)
@checks({"release": "The checks call no handler", "releases promote": "give all partitions to its version"})
@checks({"releases rollback": "does not undo the rows", "releases configure": "takes over as a release does"})
@checks({"releases delete": "Its topics, offsets and tables stay"})
def test_each_version_takes_over_and_checks_run_no_relay(unreleased_shop: Shop) -> None:
    shop = unreleased_shop
    release = ("release", str(shop.file), "--name", "shop", "--role", "shop")
    shop.order()
    rows = shop.read_rows(pairs_app.outbox.table)
    shop.call(*release, "--check")
    assert shop.read_rows(pairs_app.outbox.table) == rows
    shop.call(*release)
    shop.wait_for_orders()

    shutil.copy(shop.new_file, shop.file)
    shop.call(*release, "--canary", "1h", "--no-wait")
    show = ("releases", "show", "shop")
    eventually_sync(lambda: shop.sixfold.json(*show)["releases"][0]["canary_ends_at_ms"], "the canary runs")
    configure = ["configure", "--env", "A=1", "--no-canary"]
    for command, version in ((["promote"], 2), (["rollback", "--no-redrive"], 1), (configure, 1)):
        shop.call("releases", *command, "shop")
        shop.order()
        shop.wait_for_orders(version)
    shop.call("releases", "delete", "shop", "--yes")
    shop.wait_for_orders()
