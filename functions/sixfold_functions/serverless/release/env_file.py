"""Reads the environment variables of `sixfold release` from its options."""

from __future__ import annotations

import io
from collections.abc import Iterable, Mapping
from pathlib import Path

from sixfold.errors import UsageError
from sixfold.files import text_files
from sixfold.machine import extras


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
    """Reads a file in the format of python-dotenv, and expands no variable. Raises UsageError, which shows no value."""
    extras.require("services", "--env-file")
    from dotenv.parser import parse_stream  # `dotenv_values` skips invalid lines

    try:
        text = text_files.read(path)
    except OSError as error:
        raise UsageError(f"--env-file {path} cannot be read: {error}") from None
    variables = {}
    for binding in parse_stream(io.StringIO(text)):
        if binding.key is None and not binding.error:  # a comment
            continue
        source = binding.original.string
        blank_lines = source.count("\n") - source.lstrip().count("\n")
        place = f"{path}, line {binding.original.line + blank_lines}"
        if binding.key is None or binding.value is None:
            raise UsageError(f"{place}: expected NAME=VALUE, with matching quotes")
        is_literal = source.partition("=")[2].lstrip().startswith("'")
        if "${" in binding.value and not is_literal:
            raise UsageError(f"{place}: ${{…}} is not expanded; write its value, or keep this text with single quotes")
        variables[binding.key] = binding.value
    return variables
