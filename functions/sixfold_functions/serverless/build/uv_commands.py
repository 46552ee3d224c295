"""Locks and installs dependencies with uv. It runs in the sandbox, because building a package runs its code.

A lock is a requirements file with exact versions and hashes. It has all that the project requires, and nothing that
only Sixfold requires. Each version in it also meets the requirements of the system's packages, which it may replace.
"""

from __future__ import annotations

import asyncio
import os
import re
import sys
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import NamedTuple

import uv
from packaging.utils import canonicalize_name

from sixfold.concurrency import commands
from sixfold.telemetry import logs
from sixfold_functions.serverless.build import package_index, system_packages
from sixfold_functions.serverless.build.errors import BuildError
from sixfold_functions.serverless.build.requirements import FILE_BYTES_MAX, Pins, Requirements, read_pins
from sixfold_functions.serverless.build.system_packages import SIXFOLD, Constraint
from sixfold_functions.shared.programs import sandbox

TIMEOUT_S = 600.0
"""The time limit of resolving, and that of installing."""
_EXTRAS = "# Extras of Sixfold:"


class Lock(NamedTuple):
    """The locked dependencies of a version."""

    extras: tuple[str, ...] = ()
    """The extras of Sixfold, which come from the system."""
    lines: tuple[str, ...] = ()
    """One line for each package."""

    @classmethod
    def decode(cls, data: bytes) -> Lock:
        first, *lines = data.decode().splitlines()
        return cls(tuple(first.removeprefix(_EXTRAS).split()), tuple(lines))

    def encode(self) -> bytes:
        return "\n".join((" ".join((_EXTRAS, *self.extras)), *self.lines, "")).encode()

    @property
    def pins(self) -> Pins:
        """The versions and hashes of its packages."""
        return read_pins("\n".join(self.lines))


class Installer:
    """Runs uv for the project in `code_dir`. It may write only to `scratch`, a directory in `data_dir`."""

    def __init__(self, data_dir: Path, code_dir: Path, scratch: Path, requirements: Requirements) -> None:
        self._data_dir = data_dir
        self._code_dir = code_dir
        self._scratch = scratch
        self._requirements = requirements
        self._index = package_index.read_settings(os.environ, requirements.options)

    async def resolve(self, previous: Lock) -> Lock:
        """Returns the lock. Without a lock file, it keeps the versions of `previous` where it can. Raises BuildError."""
        requirements = self._requirements
        extras = tuple(sorted(requirements.extras))
        system = await asyncio.to_thread(system_packages.collect, extras)
        constraints = [item for item in system.constraints if item.required_by not in requirements.names]
        if not requirements.lines:
            return Lock(extras)
        preferred = requirements.pins if requirements.lock_file else previous.pins
        output = self._write("lock.txt", (f"{name}=={version}" for name, version in preferred if version))
        await self._run_uv(
            "cannot resolve the dependencies",
            ["compile", self._write("requirements.in", [*self._index.options, *requirements.lines])],
            ["--constraints", self._write("constraints.in", [*requirements.constraints, *map(str, constraints)])],
            ["--excludes", self._write("excludes.in", [SIXFOLD])],  # a package of this name in an index is not ours
            ["--generate-hashes", "--no-universal", "--no-header", "--no-annotate", "--output-file", output],
            constraints=constraints,
        )
        lines = await asyncio.to_thread(_read_lines, Path(output))
        return Lock(extras, tuple(self._apply_pins(line, constraints) for line in lines))

    def _apply_pins(self, line: str, constraints: Sequence[Constraint]) -> str:
        """Returns a line of the lock with the hashes that the project names. Raises BuildError."""
        requirements = self._requirements
        for (name, version), hashes in read_pins(line).items():
            matching = [key for key in requirements.pins if key[0] == name and version in (key[1], "")]
            if not matching and requirements.lock_file:
                raise BuildError(
                    f"the project needs {name} {version}, which {requirements.lock_file} lacks; update that file"
                    + _explain(name, constraints)
                )
            accepted = {digest for key in matching for digest in requirements.pins[key]} or hashes
            return " ".join([line.partition(" --hash")[0], *(f"--hash={digest}" for digest in sorted(accepted))])
        return line

    async def install(self, lock: Lock, target: Path) -> None:
        """Installs exactly the packages of `lock` into `target`, in the scratch directory. Raises BuildError."""
        await self._run_uv(
            "cannot install the dependencies",
            ["install", "--requirements", self._write("requirements.txt", [*self._index.options, *lock.lines])],
            ["--no-deps", "--verify-hashes", "--compile-bytecode", "--target", str(target)],
        )

    def _write(self, name: str, lines: Iterable[str]) -> str:
        path = self._scratch / name
        with path.open("x") as file:
            file.writelines(f"{line}\n" for line in lines)
        return str(path)

    async def _run_uv(self, failure: str, *arguments: list[str], constraints: Sequence[Constraint] = ()) -> None:
        temporary = self._scratch / "tmp"
        temporary.mkdir()
        wrapper = sandbox.build_wrapper(
            self._data_dir,
            temporary,
            readable=[self._code_dir, Path(uv.find_uv_bin()), *self._index.readable],
            writable=[self._scratch],
            extra_options=("--chdir", str(self._code_dir)),
        )
        command = [*wrapper, uv.find_uv_bin(), "pip", *(word for words in arguments for word in words)]
        command += ["--python", sys.executable, "--no-cache", "--no-python-downloads", "--quiet", "--color=never"]
        environment = {"PATH": sandbox.search_path(), "HOME": str(temporary), "TMPDIR": str(temporary)}
        environment |= {"UV_NO_WRAP": "1", **self._index.variables}
        outcome = await commands.run(command, directory=self._code_dir, environment=environment, timeout_s=TIMEOUT_S)
        if outcome.exit_code is None:
            raise BuildError(f"{failure} within {TIMEOUT_S:g} s; check that this machine reaches its package index")
        if outcome.exit_code:
            output = logs.hide_secrets(outcome.output, environment).replace(f"{self._code_dir}/", "")
            raise BuildError(f"{failure}: {' '.join(output.split())}{_explain(output, constraints)}")


def _read_lines(path: Path) -> list[str]:
    """Returns the requirements in the result of uv."""
    if path.is_symlink() or not path.is_file() or path.stat().st_size > FILE_BYTES_MAX:
        raise BuildError("cannot resolve the dependencies: the build of a package has replaced the result")
    lines = path.read_text(errors="replace").replace("\\\n", " ").splitlines()
    return [" ".join(line.split()) for line in lines if line.strip() and line[0] not in "#-"]


def _explain(text: str, constraints: Sequence[Constraint]) -> str:
    """Returns a sentence about the system's requirements for the packages that `text` names; empty if there are none."""
    names = {canonicalize_name(word.strip(".")) for word in re.findall(r"[\w.-]+", text)}
    reasons = [f"{item.required_by} requires {item}" for item in constraints if item.name in names]
    return f" (The functions share their process with Sixfold, where {', and '.join(reasons)}.)" if reasons else ""
