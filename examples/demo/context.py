"""What the steps of the demo share: commands, output, events and optional programs."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import json
import secrets
import shlex
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

from examples.demo import programs, system
from examples.demo.system import CLOCK, Shell, StepError, deadline

from sixfold.bus import TopicPartition, open_bus
from sixfold.cli import output
from sixfold_events import Event
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_events.types.pipeline import PipelineProgressed
from sixfold_functions.git.storage import command as git_command

ROOT = Path(__file__).parents[2]
APP = ROOT / "examples" / "demo" / "shop.py"
SILENCE_S_MAX = 4.0
FETCH_TIMEOUT_S = 1800.0
_AUTHOR = ("-c", "user.name=Sixfold demo", "-c", "user.email=demo@example.com")


class SkipError(Exception):
    """A step cannot run on this machine. The message says why, and what to install."""


class Demo:
    """One run of the demo."""

    def __init__(self, data_dir: Path, bus_url: str) -> None:
        # Kafka keeps the data of earlier runs, so each run there needs its own names.
        self.suffix = f"-{secrets.token_hex(3)}" if bus_url.startswith("kafka://") else ""
        self.shell = Shell(data_dir, bus_url, data_dir / f"web-service{self.suffix}")
        self.owns_data_dir = False
        self.commit = ""
        """The commit of the web service that was pushed."""
        self._printed_s = CLOCK.monotonic()
        self._waiting_for = ""
        self._searches: dict[str, asyncio.Task[programs.Program]] = {}

    def print(self, text: str, style: str = "") -> None:
        """Prints one line."""
        output.console.print(text, style=style, markup=False, highlight=False, soft_wrap=True)
        self._printed_s = CLOCK.monotonic()

    def log(self, text: str) -> None:
        """Prints what a step does or sees."""
        self.print(f"    {text}")

    async def report_waits(self) -> None:
        """Prints a line whenever nothing was printed for `SILENCE_S_MAX`. Runs until it is cancelled."""
        while True:
            await CLOCK.sleep(0.5)
            if CLOCK.monotonic() - self._printed_s >= SILENCE_S_MAX:
                self.print(f"    still {self._waiting_for or 'working'} …", "dim")

    async def sixfold(self, *arguments: str, stdin: str = "") -> Any:
        """Prints and runs `sixfold ARGUMENTS`. Returns the command's JSON output. Raises StepError."""
        self.log(f"$ sixfold {shlex.join(arguments)}")
        return await self.shell.call(*arguments, stdin=stdin)

    async def create_repository(self, directory: Path) -> None:
        """Makes `directory` the working copy of a new repository with its name. Raises SkipError without git."""
        try:
            git_command.version()
        except git_command.GitMissingError as error:
            raise SkipError(str(error)) from None
        await self.shell.run("git", "init", "--quiet", "--initial-branch", "main", str(directory))
        await self.sixfold("git", "create", directory.name)
        await self.shell.call("git", "setup", str(directory), "--remote", directory.name)

    async def push(self, directory: Path, subject: str) -> str:
        """Commits and pushes all files of a working copy. Returns the commit. Raises StepError."""
        git = dataclasses.replace(self.shell, repository=directory).git
        await git("add", "--all")
        await git(*_AUTHOR, "commit", "--quiet", "--message", subject)
        commit = (await git("rev-parse", "HEAD")).strip()
        self.log("$ git push sixfold main")
        await git("push", "--quiet", "sixfold", "main")
        remote_commit = (await git("ls-remote", "sixfold", "refs/heads/main")).partition("\t")[0]
        if remote_commit != commit:
            raise StepError(f"expected the branch main at {commit}, found {remote_commit or 'no such branch'}")
        return commit

    async def wait_for_pipeline(self, commit: str) -> str:
        """Prints the stages of the pipeline that `commit` has started. Returns why it failed; empty if it succeeded."""
        async with self.subscribe(PipelineProgressed) as events, deadline("the pipeline to finish"):
            while True:
                event = await anext(events)
                if event.origin is None or event.origin.commit != commit:
                    continue
                if event.action or event.status == "InProgress":
                    continue
                if not event.stage:
                    return "" if event.status == "Succeeded" else event.reason or event.status
                self.log(f"stage {event.stage}: {event.status}")

    async def pause(self) -> None:
        """Waits between two polls. Raises StepError if a background command has exited."""
        self.shell.check_background()
        await CLOCK.sleep(system.POLL_S)

    @contextlib.asynccontextmanager
    async def subscribe[E: Event](self, event_class: type[E]) -> AsyncIterator[AsyncIterator[E]]:
        """Yields an endless iterator over the topic of `event_class`, from its first event on."""
        registry = TypeRegistry([event_class])
        topic = event_class.__event__.topic
        async with open_bus(self.shell.bus_url, data_dir=self.shell.data_dir) as bus:
            topics = await bus.topics()
            partitions = [TopicPartition(topic, number) for number in range(topics[topic].partitions)]
            async with bus.assign(partitions) as consumer:

                async def read_events() -> AsyncIterator[E]:
                    while True:
                        self.shell.check_background()
                        batches = await consumer.fetch(wait_s=1)
                        for records in batches.values():
                            for record in records:
                                event = registry.decode(record.value, record.headers)
                                if isinstance(event, event_class):
                                    yield event

                yield read_events()

    def start_program_searches(self) -> None:
        """Finds or fetches the optional programs in the background, one after the other."""
        lock = asyncio.Lock()

        async def search(name: str) -> programs.Program:
            async with lock:
                stdout = await self.shell.run(sys.executable, "-m", programs.__name__, name, timeout_s=FETCH_TIMEOUT_S)
            return programs.Program(*json.loads(stdout))

        self._searches = {name: asyncio.create_task(search(name)) for name in programs.FINDERS}

    async def cancel_program_searches(self) -> None:
        """Stops the downloads that still run."""
        for search in self._searches.values():
            search.cancel()
        await asyncio.gather(*self._searches.values(), return_exceptions=True)

    async def require_program(self, name: str) -> programs.Program:
        """Waits for the search for the program `name`. Raises SkipError if the program is not available."""
        self._waiting_for = f"fetching {name} from Debian's packages (only in the first run)"
        try:
            program = await self._searches[name]
        finally:
            self._waiting_for = ""
        if program.error:
            raise SkipError(program.error)
        return program
