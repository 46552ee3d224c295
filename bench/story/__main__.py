"""`python -m bench.story`: each result beside its limit; the last line is one JSON object.

The exit code is 1 if a command fails or a limit is missed. The directory of the run is then kept.
"""

from __future__ import annotations

import argparse
import asyncio
import fnmatch
import gzip
import json
import secrets
import sys
import tempfile
import time
from datetime import datetime
from pathlib import Path

import httpx
from tests.support import leftovers, programs

from bench.story.reader import FIRST_REQUEST, Reader, StoryError, list_commands, open_shell
from bench.story.search import Search
from bench.story.traffic import Order, Restore, count_wrong_rows, place_orders
from bench.volume.bars import Bar, print_beside_bars
from sixfold.files.temporary import remove_directory

BARS = {
    "commands": Bar("<=", 10),
    "failed_requests": Bar("<=", 0),
    "rows_wrong": Bar("<=", 0),
    "secrets_found": Bar("<=", 0),
    "planted_missed": Bar("<=", 0),
}
OWN_PLACES = {
    "marker": {"shop/.env"},
    "password": {".sixfold/mysql/shop/password", ".sixfold/mysql/shop/client.cnf"},
}
"""The files in which each secret belongs."""
PLANTED_PLACES = (
    ".sixfold/artifacts/*",
    ".sixfold/git/shop.git/objects/*",
    ".sixfold/deploy/instances/*/revisions/*",
    ".sixfold/logs/*",
    ".sixfold/backups/*",
    "topic *",
)
"""Where the search must find a third value, which the benchmark leaks on purpose."""
PROBES = 60
"""Requests that reach each instance, although the traffic takes turns with them."""


class Story:
    """One reading of the page."""

    def __init__(self, reader: Reader) -> None:
        self._directory = reader.directory
        self._reader = reader
        self._orders: list[Order] = []
        self._results: dict[str, float] = {}

    def measure(self) -> dict[str, float]:
        """Follows the page to its end, and returns the results. Raises StoryError."""
        search = self._serve_first_request()
        with place_orders(self._reader.url, self._orders):
            self._watch_flows()
            self._follow("release", "Release a second version")
            self._expect_instances(2, version=2)
            self._follow("scaling", "Add an instance")
            blue = self._expect_instances(3, version=2)
            search.search_files(self._directory)  # the next step deletes the files of these instances
            self._follow("blue_green", "Replace all instances")
            if blue & self._expect_instances(3, version=2):
                raise StoryError("expected only new instances after blue/green, found an old one")
            self._follow("lost_nodes", "Lose two storage nodes")
            self._expect_output("sixfold mysql status", "4 of 6 nodes respond")
            self._follow("restore", "Undo a mistake")
            self._expect_instances(3, version=2)
        self._judge_orders()
        self._judge_secrets(search)
        self._reader.follow("Stop")
        asyncio.run(leftovers.wait_until_none_left(self._directory, deadline_s=30))
        return self._results

    def _serve_first_request(self) -> Search:
        """Returns a search for the marker in `.env`, the database's password and the planted value."""
        marker = secrets.token_hex(16)
        planted = secrets.token_hex(16)
        self._reader.follow("Before you start")
        (self._directory / "shop/.env").write_text(f"API_KEY={marker}\n")
        (self._directory / "shop/planted.txt").write_text(planted)
        started = time.monotonic()
        self._reader.follow(FIRST_REQUEST)
        self._results["commands"] = len(list_commands(FIRST_REQUEST))
        self._results["first_request_s"] = time.monotonic() - started
        self._expect_instances(2, version=1)
        self._reader.run("sixfold volume append --file shop/planted.txt")
        (self._directory / ".sixfold/logs/planted.gz").write_bytes(gzip.compress(planted.encode()))
        password = (self._directory / ".sixfold/mysql/shop/password").read_text().strip()
        return Search({"marker": marker, "password": password, "planted": planted})

    def _watch_flows(self) -> None:
        self._reader.follow("See what happens inside")
        self._expect_output("sixfold trace git.pushed", "pipeline.triggered", "agent.command.issued")
        nodes = (f"/nodes/{zone}{number}" for zone in "abc" for number in (1, 2))
        self._expect_output("sixfold trace mysql-shop", *nodes, "volume.durable.advanced")
        self._expect_output("sixfold audit tail", "assumed-role/shop/", "GenerateDataKey", "assumed-role/shop-team/")

    def _follow(self, name: str, heading: str) -> None:
        before = len(self._orders)
        started = time.monotonic()
        self._reader.follow(heading)
        self._results[f"{name}_s"] = time.monotonic() - started
        self._results[f"{name}_requests"] = len(self._orders) - before

    def _expect_output(self, command: str, *texts: str) -> None:
        output = self._reader.find(command).output
        if missing := [text for text in texts if text not in output]:
            raise StoryError(f"expected {missing} in the output of `{command}`, found:\n{output}")

    def _expect_instances(self, count: int, version: int) -> set[str]:
        """Returns the instances that get traffic. Raises StoryError unless there are `count`, all with `version`."""
        with httpx.Client(trust_env=False, timeout=30) as client:
            responses = [client.get(self._reader.url).raise_for_status().json() for _ in range(PROBES)]
        found = {(response["instance"], response["version"]) for response in responses}
        if [found_version for _, found_version in found] != [version] * count:
            raise StoryError(f"expected {count} instances with version {version}, found {found}")
        return {instance for instance, _ in found}

    def _judge_orders(self) -> None:
        replace = self._reader.find("sixfold mysql replace")
        target = datetime.fromisoformat((self._directory / "before.txt").read_text().strip())
        restore = Restore(target.timestamp(), replace.started, replace.ended)
        failed = [order for order in self._orders if order.error]
        announced = [order for order in failed if order.ended > replace.started and order.sent < replace.ended]
        unexpected = [order for order in failed if order not in announced]
        for order in unexpected[:10]:
            print(f"failed: {order}", file=sys.stderr)
        page_orders = [
            Order(1250, typed.started, typed.ended, id=json.loads(typed.output)["order"])
            for typed in self._reader.history
            if typed.command.startswith("curl -d cents=1250")
        ]
        rows = self._read_rows("shop")
        self._results |= {
            "requests": len(self._orders),
            "failed_requests": len(unexpected),
            "slowest_request_s": max(
                order.ended - order.sent for order in self._orders if order.ended < replace.started
            ),
            "failed_during_replace": len(announced),
            "replace_s": replace.ended - replace.started,
            "rows": len(rows),
            "rows_wrong": count_wrong_rows([*page_orders, *self._orders], restore, rows, self._read_rows("shop-old")),
        }

    def _read_rows(self, database: str) -> dict[int, int]:
        output = self._reader.run(f"sixfold mysql shell {database} -e 'SELECT id, cents FROM shop.orders'")
        return {int(order): int(cents) for order, cents in map(str.split, output.splitlines()[1:])}

    def _judge_secrets(self, search: Search) -> None:
        self._back_up_system()
        search.search_files(self._directory)
        asyncio.run(search.search_topics(self._directory / ".sixfold"))
        leaks = [f"{name} in {place}" for name, own in OWN_PLACES.items() for place in search.places[name] - own]
        missed = [pattern for pattern in PLANTED_PLACES if not fnmatch.filter(search.places["planted"], pattern)]
        missed += [place for name, own in OWN_PLACES.items() for place in own - search.places[name]]
        for problem in (*leaks, *(f"nothing was found in {place}" for place in missed)):
            print(problem, file=sys.stderr)
        self._results |= {
            "secrets_found": len(leaks),
            "planted_missed": len(missed),
            "searched_mb": search.searched_bytes / 1e6,
        }

    def _back_up_system(self) -> None:
        """The page backs up only the database, and the search must cover a backup of everything."""
        passphrase = self._directory / "passphrase.txt"
        passphrase.touch(mode=0o600)
        passphrase.write_text(secrets.token_hex(16))
        self._reader.run("sixfold kms rotate-root --seal passphrase --passphrase-file passphrase.txt")
        self._reader.run("sixfold backup start system-backup")
        self._reader.run("until sixfold backup status; do sleep 1; done")


def main() -> int:
    """Measures and prints. Returns the exit code."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keep", action="store_true", help="keep the directory, which has transcript.txt")
    arguments = parser.parse_args()
    programs.provide("bwrap")  # as in the tests, builds and hooks run in the sandbox if it works here
    directory = Path(tempfile.mkdtemp(prefix="sixfold-story-"))
    print(f"running in {directory}", file=sys.stderr)
    with open_shell(directory) as reader:
        results = Story(reader).measure()
    print_beside_bars(results, BARS)
    print(json.dumps({name: round(value, 2) for name, value in results.items()}))
    has_passed = all(bar.is_met(results[name]) for name, bar in BARS.items())
    if has_passed and not arguments.keep:
        remove_directory(directory)
    return 0 if has_passed else 1


if __name__ == "__main__":
    sys.exit(main())
