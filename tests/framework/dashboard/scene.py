"""A whole system with something to see on each panel."""

from __future__ import annotations

import asyncio
import json
import os
from pathlib import Path
from typing import Any
from unittest import mock

from tests.cloud.git.git_client import Git
from tests.framework.cli.commands import Sixfold
from tests.framework.dashboard import shop
from tests.support.checkout import Checkout
from tests.support.tree import ProcessTree

from sixfold.bus import open_bus
from sixfold.publisher import Publisher

APPROVAL = """  - name: review
    actions:
      - {name: release, category: Approval, message: "Deploy to production?"}

  - name: deploy
"""


class Scene:
    """`sixfold up` with the shop, and a repository `web` whose pipeline waits for an approval."""

    def __init__(self, directory: Path) -> None:
        self.tree = ProcessTree(directory / "data")
        self.checkout = Checkout(directory / "checkout")
        self.clone_url = ""

    async def sixfold(self, *args: str) -> Any:
        """The JSON that a command prints."""
        command = Sixfold(self.tree.data_dir)
        run = command.spawn if args[0] == "volume" else command.run  # it handles signals, so it needs a main thread
        result = await asyncio.to_thread(lambda: run(*args, "--json"))
        assert result.returncode == 0, f"{args}: {result.stdout}\n{result.stderr}"
        return json.loads(result.stdout)

    async def order(self, *orders: tuple[str, str, int]) -> None:
        """Publishes orders: id, customer and cents."""
        events = [
            shop.OrderPlaced(order_id=name, customer=customer, amount_cents=cents) for name, customer, cents in orders
        ]
        async with open_bus("embedded:", data_dir=self.tree.data_dir) as bus:
            await Publisher(bus, source="/shop").publish(*events)

    async def push(self, subject: str, branch: str = "main") -> str:
        """Commits and pushes all changes. Returns the commit."""
        commit = await self.checkout.commit(subject)
        await Git(self.checkout.directory, self.tree.data_dir, helper=True)(
            "push", self.clone_url, f"HEAD:refs/heads/{branch}"
        )
        return commit

    async def start(self) -> None:
        """Starts the system."""
        with mock.patch.dict(os.environ, {"SIXFOLD_APP": shop.__file__}):
            await self.tree.start()

    async def fill(self) -> None:
        """Gives each panel its content."""
        people = ("ada", "grace", "edsger", "barbara")
        await self.order(*((f"o-{1000 + index}", people[index % 4], 1250 + 730 * index) for index in range(40)))
        await self.order(("o-2001", "alan", 120_000), ("o-2002", "ada", 95_000))
        await self.sixfold("volume", "append", "--data", "first")
        await self.sixfold("kms", "create-key", "--alias", "alias/payments")
        await self.sixfold("iam", "users", "create", "ada")
        self.clone_url = (await self.sixfold("git", "create", "web"))["clone_url"]
        await self.checkout.create()
        pipeline = self.checkout.directory / "pipeline.yaml"
        pipeline.write_text(pipeline.read_text().replace("  - name: deploy\n", APPROVAL).replace('"**"', "main"))
        await self.push("Ask before each deployment")
        server = self.checkout.directory / "server.py"
        server.write_text(server.read_text().replace("import json\n", "import json\nimport logging\n", 1))
        await self.push("Log each request", "logging")
        await self.sixfold("pr", "create", "--repository", "web", "--from", "logging", "--title", "Log each request")
