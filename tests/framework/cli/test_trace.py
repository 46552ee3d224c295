"""`sixfold trace`, and the search options of `sixfold tail`."""

from __future__ import annotations

import json

from tests.framework.cli.commands import Sixfold


def test_a_search_says_how_to_continue_and_its_matches_can_be_traced(sixfold: Sixfold) -> None:
    sixfold.run_ok("topics", "create", "orders", "--partitions", "1")
    for key, status in (("o-1", "new"), ("o-2", "paid"), ("o-1", "paid")):
        sixfold.run_ok("publish", "--topic", "orders", "--key", key, "--data", json.dumps({"status": status}))
    search = ("tail", "orders", "--filter", '{"value": {"status": ["paid"]}}', "--count", "1", "--json")
    first = sixfold.run(*search)
    assert json.loads(first.stdout)["offset"] == 1
    assert "not searched: the remaining 1 offsets of orders" in first.stderr
    assert "continue with --offset 0:2" in first.stderr
    second = sixfold.run(*search, "--offset", "0:2")
    assert json.loads(second.stdout)["offset"] == 2
    assert "not searched" not in second.stderr
    assert sixfold.json("tail", "orders", "--key", "o-1", "--text", "NEW", "--follow", "--count", "1")["offset"] == 0
    assert "there is no topic 'order'" in sixfold.run_failing("tail", "order", code=2)
    assert "does not exist yet" in sixfold.run_failing("tail", "git.pushed", code=2)
    assert "expected a filter" in sixfold.run_failing("tail", "orders", "--filter", "paid", code=2)
    assert "expected an offset up to 3" in sixfold.run_failing("tail", "orders", "--offset", "0:9", code=2)

    assert [node["event"]["offset"] for node in sixfold.json("trace", "o-1")["nodes"]] == [0, 2]
    assert 'orders:0:1  key o-2  {"status":"paid"}' in sixfold.run_ok("trace", "orders:0:1")
    assert "no record at orders:0:9" in sixfold.run_failing("trace", "orders:0:9", code=2)
    incomplete = sixfold.run("trace", "o-1", "--timeout", "0")
    assert incomplete.returncode == 1
    assert "not searched: the newer records of orders" in incomplete.stdout
