"""Reads the environment variables of `sixfold release` from its options."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterable, Mapping
from pathlib import Path

from sixfold.errors import UsageError

_LINE = re.compile(r"(?:export\s+)?([A-Za-z_]\w*)\s*=\s*(.*)", re.ASCII)


def parse_options(options: Iterable[str], environ: Mapping[str, str], flag: str = "--env") -> dict[str, str]:
    """Parses `NAME=VALUE`, and `NAME` for the value in `environ`. Raises UsageError."""
    variables = {}
    for option in options:
        name, has_value, value = option.partition("=")
        if not has_value and name not in environ:
            raise UsageError(f"{flag} {name[:100]}: your environment has no such variable; set it, or pass NAME=VALUE")
        variables[name] = value if has_value else environ[name]
    return variables


def read(path: Path) -> dict[str, str]:
    """Reads lines of `NAME=VALUE`. A value may be quoted, and nothing in it is expanded. Raises UsageError."""
    try:
        lines = path.read_text(encoding="utf-8-sig").splitlines()
    except (OSError, UnicodeDecodeError) as error:
        raise UsageError(f"--env-file {path} cannot be read as UTF-8: {error}") from None
    variables = {}
    for number, line in enumerate(map(str.strip, lines), start=1):
        if not line or line.startswith("#"):
            continue
        match = _LINE.fullmatch(line)
        value = _unquote(match[2]) if match else None
        if match is None or value is None:  # the message omits the line, which may have a secret
            raise UsageError(f"{path}, line {number}: expected NAME=VALUE on one line, with matching quotes")
        variables[match[1]] = value
    return variables


def _unquote(text: str) -> str | None:
    if not text.startswith(("'", '"')):
        return re.split(r"\s+#", text)[0]
    try:
        words = shlex.split(text, comments=True)
    except ValueError:
        return None
    return words[0] if len(words) == 1 else None
