"""A working copy of the web service in examples/05, which can be pushed."""

from __future__ import annotations

import shutil
from pathlib import Path

from tests.cloud.git.git_client import Git

ROOT = Path(__file__).parents[2]
SERVICE = Path("examples") / "05-web-service"


class Checkout:
    """A repository with two commits in `directory`."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory

    async def create(self) -> Checkout:
        ignore = shutil.ignore_patterns(".git", "__pycache__", "README.md", "REVISION", "pipeline.yaml")
        shutil.copytree(ROOT / SERVICE, self.directory, ignore=ignore, dirs_exist_ok=True)
        await self.git("init", "--quiet", "--initial-branch", "main")
        await self.commit("A web service")
        shutil.copy(ROOT / SERVICE / "pipeline.yaml", self.directory)
        await self.commit("Its pipeline")
        return self

    async def git(self, *args: str) -> str:
        return (await Git(self.directory, self.directory)(*args)).strip()

    async def commit(self, subject: str) -> str:
        await self.git("add", "--all")
        await self.git("commit", "--quiet", "--allow-empty", "--message", subject)
        return await self.git("rev-parse", "HEAD")

    async def push(self, data_dir: Path, url: str) -> None:
        """Push to `main` with the credential of the system on `data_dir`."""
        await Git(self.directory, data_dir, helper=True)("push", url, "HEAD:refs/heads/main")

    def break_script(self, name: str, instance: str, code: int) -> None:
        """Make one script of the service fail on one instance."""
        script = self.directory / "scripts" / name
        failing = f'[ "$INSTANCE_ID" != {instance} ] || {{ echo "no good here" >&2; exit {code}; }}\n'
        script.write_text(script.read_text().replace("set -eu\n", f"set -eu\n{failing}", 1))
