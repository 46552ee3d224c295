"""Strict parsing of YAML documents. Every value knows its file, line and path for error messages.

Text is never converted to other types: `mode: 0644` stays the text that the author wrote.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import yaml

from sixfold.errors import SixfoldError

TEXT_BYTES_MAX = 64 * 1024
"""Maximum size of a document; a hundred times that of a long AppSpec or pipeline."""
DEPTH_MAX = 16
"""Maximum nesting depth; an AppSpec has five levels, a pipeline seven."""


class DocumentError(SixfoldError):
    """A document is invalid. `file` and `line` (from 1) give the position."""

    def __init__(self, file: str, line: int, message: str) -> None:
        super().__init__(f"{file}:{line}: {message}")
        self.file = file
        self.line = line


@dataclass(frozen=True)
class Value:
    """A value in a YAML document, with its file, line and path. Its methods check its type and raise DocumentError."""

    node: yaml.Node | None
    file: str
    path: str
    """For example `hooks.BeforeInstall[0].timeout`; empty for the whole document."""
    line: int

    def error(self, message: str, line: int | None = None) -> DocumentError:
        """Creates a DocumentError about this value."""
        return DocumentError(self.file, line or self.line, f"{self.path}: {message}" if self.path else message)

    @property
    def is_empty(self) -> bool:
        """Whether the value is missing or null, for example if nothing follows the colon after its key."""
        return self.node is None or (
            isinstance(self.node, yaml.ScalarNode) and self.node.tag == "tag:yaml.org,2002:null"
        )

    def text(self) -> str:
        """Returns the value as the text that was written. Raises DocumentError if it is empty, a list or a mapping."""
        if not isinstance(self.node, yaml.ScalarNode) or self.is_empty or not self.node.value.strip():
            raise self.error(f"expected a text, found {self._describe_kind()}")
        return str(self.node.value)

    def one_of(self, choices: Sequence[str]) -> str:
        """Returns this YAML value as a string. Raises DocumentError if it is not one of `choices`."""
        text = self.text()
        if text not in choices:
            raise self.error(f"expected {' or '.join(choices)}, found {text!r}")
        return text

    def number(self, least: int, most: int) -> int:
        """Returns this YAML value as an integer. Raises DocumentError unless it is between `least` and `most`."""
        text = self.text()
        if not (text.isascii() and text.isdigit() and len(text) <= 20 and least <= int(text) <= most):
            raise self.error(f"expected a whole number from {least} to {most}, found {text!r}")
        return int(text)

    def items(self) -> list[Value]:
        """The elements of a list."""
        if not isinstance(self.node, yaml.SequenceNode):
            raise self.error(f"expected a list (lines that start with `- `), found {self._describe_kind()}")
        return [
            Value(node, self.file, f"{self.path}[{index}]", node.start_mark.line + 1)
            for index, node in enumerate(self.node.value)
        ]

    def fields(self, allowed: Sequence[str], required: Sequence[str] = ()) -> dict[str, Value]:
        """Returns the values of this YAML mapping by key.

        Raises DocumentError if a key is not in `allowed`, or if a key in `required` is missing.
        """
        values = self.entries()
        for key, value in values.items():
            if key not in allowed:
                raise self.error(f"unknown key {key!r}; expected {', '.join(allowed)}", value.line)
        for key in required:
            if key not in values:
                raise self.error(f"{key} is missing; expected `{key}: …`")
        return values

    def entries(self) -> dict[str, Value]:
        """The values of a mapping by key. Duplicate keys are rejected."""
        if not isinstance(self.node, yaml.MappingNode):
            raise self.error(f"expected keys and values (`key: value`), found {self._describe_kind()}")
        values: dict[str, Value] = {}
        for key_node, value_node in self.node.value:
            line = key_node.start_mark.line + 1
            if not isinstance(key_node, yaml.ScalarNode):
                raise self.error("expected plain text as a key", line)
            key = key_node.value
            if key in values:
                raise self.error(f"duplicate key {key!r} (first on line {values[key].line})", line)
            values[key] = Value(value_node, self.file, f"{self.path}.{key}" if self.path else key, line)
        return values

    def _describe_kind(self) -> str:
        if self.is_empty:
            return "nothing"
        if isinstance(self.node, yaml.ScalarNode):
            return repr(self.node.value[:80])
        return "a list" if isinstance(self.node, yaml.SequenceNode) else "keys and values"


def read(text: bytes, file: str) -> Value:
    """Parses a single, plain YAML document in UTF-8. Raises DocumentError."""
    if len(text) > TEXT_BYTES_MAX:
        raise DocumentError(file, 1, f"{len(text)} bytes; expected at most {TEXT_BYTES_MAX}")
    try:
        decoded = text.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        line = text.count(b"\n", 0, error.start) + 1
        raise DocumentError(file, line, f"not UTF-8 text (byte 0x{text[error.start]:02x}); save it as UTF-8") from None
    try:
        _reject_unsafe(decoded, file)
        node = yaml.compose(decoded, Loader=yaml.SafeLoader)
    except yaml.reader.ReaderError as error:
        line = decoded.count("\n", 0, error.position) + 1
        raise DocumentError(file, line, "the text has a control character; remove it") from None
    except yaml.MarkedYAMLError as error:
        mark = error.problem_mark or error.context_mark
        reason = ", ".join(part for part in (error.context, error.problem) if part)
        raise DocumentError(file, mark.line + 1 if mark else 1, f"not valid YAML: {reason}") from None
    except (ValueError, OverflowError):
        raise DocumentError(file, 1, "an escape such as \\ud83d is no character; write the character itself") from None
    if node is None:
        raise DocumentError(file, 1, "the file is empty; expected a YAML document")
    return Value(node, file, "", node.start_mark.line + 1)


def _reject_unsafe(text: str, file: str) -> None:
    """Rejects aliases, which can expand without limit, and deep nesting, which can exhaust the stack."""
    depth = 0
    for event in yaml.parse(text, Loader=yaml.SafeLoader):
        line = event.start_mark.line + 1 if event.start_mark else 1
        if isinstance(event, yaml.AliasEvent):
            raise DocumentError(file, line, f"alias *{event.anchor}: aliases are not supported; write the value itself")
        if isinstance(event, yaml.ScalarEvent):
            event.value.encode()  # raises ValueError for a surrogate, which no event can store
        elif isinstance(event, yaml.CollectionStartEvent):
            depth += 1
            if depth > DEPTH_MAX:
                raise DocumentError(file, line, f"more than {DEPTH_MAX} nested collections")
        elif isinstance(event, yaml.CollectionEndEvent):
            depth -= 1
