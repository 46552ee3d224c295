"""Fills a system with each kind of data, stops it, and packs it. The script `generate` runs this module."""

from __future__ import annotations

import asyncio
import contextlib
import importlib.metadata
import json
import lzma
import sys
import tarfile
from pathlib import Path

from examples.demo.steps import data_key
from tests.project.release.stored.system import (
    APP,
    APP_OPTIONS,
    BUSES,
    DIRECTORY,
    GREETER,
    ORIGINAL_ROOT,
    SNAPSHOT_FILES,
    SNAPSHOT_KEYS,
    System,
    compute_checksums,
)
from tests.support import brokers, programs
from tests.support.waiting import CLOCK, eventually_sync

from sixfold.machine import clock as clocks
from sixfold_functions.backup import settings as backup_settings
from sixfold_functions.mysql.backup import snapshots
from sixfold_functions.shared.root_key import root_key
from sixfold_functions.volume.client import Snapshots

PASSPHRASE = "a public passphrase for throwaway test keys"
MYSQL_PORTS = {"embedded": 19306, "kafka": 19316}
"""They are part of the data. No other test uses them, and Linux does not assign them."""
PIPELINE = """
version: 1
name: site
on: {branches: [main]}
stages:
  - name: build
    actions:
      - name: page
        category: Build
        commands: ["tr a-z A-Z < page.txt | tee index.html"]
        artifact: {files: [appspec.yml, index.html]}
  - name: deploy
    actions:
      - {name: production, category: Deploy, application: site, group: production}
"""
APPSPEC = """
version: 0.0
os: linux
files:
  - {source: index.html, destination: /site}
"""
RECORDED_COMMANDS = (
    "tables scan add-revenue prices",
    "tables scan add-revenue revenue",
    "tables scan total-sales days",
    "tables scan greet visits",
    "dlq show add-revenue 0",
    "workflows show ship waiting",
    "workflows show ship sleeping",
    "releases show greeter",
    "kms list-keys",
    "iam roles show reader",
    "iam users show ada",
    "git status site main",
    "pr show 1 --repository site",
    "pipeline list",
    "deploy list",
    "deploy groups list",
    "volume read --from 1 --count 2",
    "mysql users list",
)
PACKED_PATHS = ("data", "backup", "kafka/cluster", "kafka/broker-1/data", "passphrase", "ciphertext", "plaintext")


def create_keys(system: System) -> None:
    trust_file = system.root / "trust.json"
    policy_file = system.root / "policy.json"
    trust_file.write_text(json.dumps(data_key.TRUST_POLICY))
    policy_file.write_text(json.dumps(data_key.PERMISSION_POLICY))
    system.run_ok("iam", "issuers", "create-local", data_key.ISSUER)
    system.run_ok("iam", "roles", "create", "reader", "--trust", str(trust_file), "--policy", str(policy_file))
    system.run_ok("iam", "users", "create", "ada")
    system.run_ok("iam", "users", "create-key", "ada", "--output", str(system.root / "access-key"))

    system.run_ok("kms", "create-key", "--alias", "alias/shop")
    outputs = ("--blob", str(system.root / "ciphertext"), "--output", str(system.root / "plaintext"))
    system.run_ok("kms", "data-key", "--key", "alias/shop", *system.create_login(), *outputs)


def create_open_work(system: System) -> None:
    system.run_ok("--app", APP, "topics", "apply")
    with system.run_application():
        system.publish("price.set", product="tea", cents=300)
        system.publish("order.placed", product="cocoa", quantity=3, card="1111")
        system.publish("order.placed", product="tea", quantity=2, card="2222")
        system.publish("reminder.wanted", name="tomorrow", days=1)
        system.publish("reminder.wanted", name="next-century", days=36_500)
        sold_ms = clocks.now_ms(CLOCK)
        system.publish("sale.made", region="north", at_ms=sold_ms, cents=100)
        system.publish("sale.made", region="north", at_ms=sold_ms, cents=20)
        system.publish("parcel.ordered", parcel="waiting")
        system.publish("parcel.signed", parcel="sleeping", recipient="Grace")
        system.publish("parcel.ordered", parcel="sleeping", wait_days=1)
        system.wait_for_reports(7)
        eventually_sync(lambda: system.json("dlq", "list", "add-revenue"), "a dead letter")
    system.publish("order.placed", product="tea", quantity=1, card="3333")  # stays unhandled


def create_release(system: System) -> None:
    system.run_ok("release", GREETER, "--name", "greeter")
    assert system.greet() == [1]


def create_site(system: System) -> None:
    system.run_ok("git", "create", "site")
    system.create_working_copy()
    (system.working_copy / "pipeline.yaml").write_text(PIPELINE)
    (system.working_copy / "appspec.yml").write_text(APPSPEC)
    system.deploy("first")
    system.push("draft", branch="draft")
    system.run_ok("pr", "create", "--title", "A draft", "--from", "draft", "--repository", "site")


def create_database(system: System, port: int) -> None:
    system.run_ok("mysql", "create", "shop", "--port", str(port), "--replicas", "0")
    system.query("CREATE TABLE products (name VARCHAR(20) PRIMARY KEY); INSERT INTO products VALUES ('tea')")
    system.query("INSERT INTO products VALUES ('cocoa')")


async def save_snapshot(system: System) -> None:
    """Gives the default volume a snapshot in the format of databases. A real one has 19 MB that cannot be compressed."""
    directory = system.root / "snapshot"
    directory.mkdir()
    for name, content in SNAPSHOT_FILES.items():
        (directory / name).write_bytes(content)
    gtid = "0-7-25"
    async with system.connect() as process:
        await Snapshots(process).save(1, snapshots.pack(directory, SNAPSHOT_KEYS, gtid), label=gtid)


def finish_backup(system: System) -> None:
    """Turns the backup off when it has everything, because a copy of the system would write to the same place."""
    now_ms = clocks.now_ms(CLOCK)
    eventually_sync(lambda: backup_settings.read_status(system.data_dir).latest_ms > now_ms, "a complete backup")
    system.run_ok("backup", "stop")


def record_contents(system: System) -> dict[str, object]:
    outputs = {command: system.json(*APP_OPTIONS, *command.split()) for command in RECORDED_COMMANDS}
    return {"commands": outputs, "reports": system.read_reports()}


def pack(root: Path, target: Path) -> None:
    def prepare(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
        member.mtime = int(CLOCK.now())  # the kernel has used the real clock
        return None if member.name == "data/logs" else member

    # Encrypted objects exist in several places. A dictionary that holds all files stores them once.
    filters = [{"id": lzma.FILTER_LZMA2, "preset": 2, "dict_size": 128 << 20}]
    with lzma.open(target, "wb", filters=filters) as stream, tarfile.open(fileobj=stream, mode="w") as archive:
        for name in PACKED_PATHS:
            if (root / name).exists():
                archive.add(root / name, name, filter=prepare)


def generate(bus: str, directory: Path) -> None:
    root = ORIGINAL_ROOT / bus
    root.mkdir(parents=True)
    system = System(root)
    (root / "passphrase").touch(0o600)
    (root / "passphrase").write_text(PASSPHRASE)
    root_key.create(system.data_dir, passphrase=PASSPHRASE, cost=root_key.Cost(memory_kib=64, iterations=1, lanes=1))

    with contextlib.ExitStack() as stack:
        if bus == "kafka":
            stack.enter_context(system.run_broker())
            stack.callback(brokers.stop_local, root / "kafka", 1)
        stack.enter_context(system.run_services())
        create_keys(system)
        create_release(system)
        create_database(system, MYSQL_PORTS[bus])
        system.run_ok("volume", "append", "--data", "first")
        asyncio.run(save_snapshot(system))
        # The backup has what is above in its full copy, and the rest as changes.
        system.run_ok("backup", "start", str(root / "backup"))
        system.run_ok("volume", "append", "--data", "second")
        create_open_work(system)
        create_site(system)
        contents = record_contents(system)
        finish_backup(system)

    (directory / f"{bus}.json").write_text(json.dumps(contents, indent=1) + "\n")
    pack(root, directory / f"{bus}.tar.xz")


def main() -> None:
    directory = DIRECTORY / importlib.metadata.version("sixfold")
    if directory.exists():
        sys.exit(f"{directory.name}/ exists, and a release's data never changes; delete it only before that release")
    directory.mkdir()
    if problem := programs.provide("bwrap"):
        sys.exit(problem)
    for bus in BUSES:
        generate(bus, directory)
    (directory / "SHA256SUMS").write_text(compute_checksums(directory))


if __name__ == "__main__":
    main()
