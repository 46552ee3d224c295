"""The real git, with a directory as its home and the gateway's credential from the real credential helper."""

from __future__ import annotations

import asyncio
import base64
import json
import os
import sys
from dataclasses import dataclass
from pathlib import Path

from sixfold.files import system_file
from sixfold_functions.git import credential_helper


class GitFailedError(AssertionError):
    """git ended with another exit code than 0; its words are the message."""


@dataclass(frozen=True)
class Git:
    home: Path
    data_dir: Path
    helper: bool = False
    """Let git call the credential helper; else it is given the credential at once, which is faster."""

    access_key: str = credential_helper.OPERATOR
    """Whose secret the credential helper finds in `data_dir`."""

    def _credential(self) -> str:
        if self.helper:
            url = system_file.read_gateway_url(self.data_dir) or "http://127.0.0.1:1"
            secret = self.data_dir / "credentials" / f"{self.access_key}.token"
            return f"credential.helper={credential_helper.build_helper_command(url, self.access_key, str(secret))}"
        token = self.data_dir / "credentials" / "bootstrap.token"
        text = f"sixfold:{token.read_text().strip()}" if token.exists() else "sixfold:none"
        return f"http.extraHeader=Authorization: Basic {base64.b64encode(text.encode()).decode()}"

    async def __call__(self, *arguments: str, cwd: Path | None = None, env: dict[str, str] | None = None) -> str:
        """What it prints (both streams). Raises GitFailedError."""
        child = await asyncio.create_subprocess_exec(
            "git",
            *("-c", self._credential(), "-c", "credential.useHttpPath=true"),
            *arguments,
            cwd=cwd or self.home,
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
            env={
                "PATH": os.environ["PATH"],
                "HOME": str(self.home),
                "GIT_CONFIG_NOSYSTEM": "1",
                "GIT_TERMINAL_PROMPT": "0",
                **{f"GIT_{role}_NAME": "Ada" for role in ("AUTHOR", "COMMITTER")},
                **{f"GIT_{role}_EMAIL": "ada@example.org" for role in ("AUTHOR", "COMMITTER")},
                "PYTHONPATH": os.pathsep.join(sys.path),
                "LC_ALL": "C",
                **(env or {}),
            },
        )
        output, _ = await child.communicate()
        text = output.decode(errors="replace")
        if child.returncode:
            raise GitFailedError(f"git {' '.join(arguments)}: exit code {child.returncode}\n{text}")
        return text

    async def create_working_copy(self, name: str, remote: str | None = None) -> Path:
        directory = self.home / name
        await self("init", "--quiet", "--initial-branch=main", str(directory))
        await self.commit(directory, "README.md", f"# {name}\n")
        if remote:
            await self("remote", "add", "origin", remote, cwd=directory)
        return directory

    async def commit(self, directory: Path, path: str, content: str | bytes) -> str:
        """Write a file and commit it; the commit's id."""
        target = directory / path
        target.parent.mkdir(parents=True, exist_ok=True)
        target.write_bytes(content.encode() if isinstance(content, str) else content)
        await self("add", "-A", cwd=directory)
        await self("commit", "--quiet", "-m", "Change it", cwd=directory)
        return await self.head(directory)

    async def head(self, directory: Path) -> str:
        return (await self("rev-parse", "HEAD", cwd=directory)).strip()


def create_user_git(url: str, home: Path, access_key: str, secret: str) -> Git:
    """The git of a user, with the helper that `sixfold git login` sets up for the gateway at `url`."""
    (home / "credentials").mkdir(parents=True)
    (home / "gateway.json").write_text(json.dumps({"url": url}))
    (home / "credentials" / f"{access_key}.token").write_text(secret)
    return Git(home, home, helper=True, access_key=access_key)
