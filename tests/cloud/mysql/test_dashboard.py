"""The dashboard's button **Promote**, in a real Chromium."""

from __future__ import annotations

from pathlib import Path

import pytest
from tests.cloud.mysql import databases
from tests.framework.cli.commands import Sixfold
from tests.framework.dashboard.person import NOTHING_DONE, sign_in

pytestmark = [pytest.mark.slow, pytest.mark.long, pytest.mark.timeout(300)]


def test_promote_replaces_the_primary_that_it_names_by_the_replica_of_its_row(sixfold: Sixfold, tmp_path: Path) -> None:
    shop = databases.up(sixfold, "shop", "--replicas", "2")
    shop.wait_until_healthy()
    chosen, other = sorted(shop.servers().keys() - {shop.primary()["server"]})
    with sign_in(sixfold.json("dashboard", "--operator")["url"], tmp_path) as person:
        person.open("databases?name=shop")
        assert chosen in person.click("Promote", f"{chosen}replica").partition("New primary")[2]
        sixfold.run_ok("mysql", "promote", "--server", other)
        shop.wait_until_healthy()
        assert NOTHING_DONE in person.confirm().text
        assert shop.primary()["server"] == other
        person.open("databases?name=shop")
        person.click("Promote", f"{chosen}replica")
        assert person.confirm() == ("good", f"{chosen} is the primary of shop.")
    assert shop.primary()["server"] == chosen
