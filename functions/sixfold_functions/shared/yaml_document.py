"""Parses YAML documents. Every value knows its file, line and path for errors and warnings.

Text is never converted to other types: `mode: 0644` stays the text that the author wrote.
"""

from __future__ import annotations

import io
from collections.abc import Sequence
from dataclasses import dataclass, field, replace

import yaml

from sixfold.errors import SixfoldError
from sixfold.files import text_files

TEXT_BYTES_MAX = 64 * 1024
"""Maximum size of a document, also with its aliases expanded; a hundred times that of a long AppSpec or pipeline."""
DEPTH_MAX = 16
"""Maximum nesting depth; an AppSpec has five levels, a pipeline seven."""
WARNINGS_MAX = 30
"""Maximum number of warnings about one document. One more says that the rest is left out."""
_WARNING_CHARS_MAX = 500
_QUOTE_ADVICE = "put a text that contains `: ` in quotes"
_LOADER = getattr(yaml, "CSafeLoader", yaml.SafeLoader)
"""libyaml, which Ruby uses too. PyYAML's own parser rejects more, for example a tab at the end of a line."""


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
    strict: bool = True
    """Whether `tolerate` raises an error."""
    warnings: list[str] = field(default_factory=list, compare=False)
    """The warnings about the whole document, each with file and line. All its values share this list."""

    @property
    def location(self) -> str:
        """The file and the line, for a message that can be written only later."""
        return f"{self.file}:{self.line}"

    def error(self, message: str, line: int | None = None) -> DocumentError:
        """Creates a DocumentError about this value."""
        return DocumentError(self.file, line or self.line, f"{self.path}: {message}" if self.path else message)

    def warn(self, message: str, line: int | None = None) -> None:
        """Adds a warning about this value to `warnings`."""
        warning = str(self.error(message, line))[:_WARNING_CHARS_MAX]
        if len(self.warnings) >= WARNINGS_MAX:
            warning = f"{self.file}: further warnings are left out"
        if warning not in self.warnings:
            self.warnings.append(warning)

    def tolerate(self, message: str, line: int | None = None) -> None:
        """Reports a mistake that need not stop the reader. Raises DocumentError if `strict`, and warns otherwise."""
        if self.strict:
            raise self.error(message, line)
        self.warn(message, line)

    @property
    def is_empty(self) -> bool:
        """Whether the value is missing or null, for example if nothing follows the colon after its key."""
        return self.node is None or (
            isinstance(self.node, yaml.ScalarNode) and self.node.tag == "tag:yaml.org,2002:null"
        )

    def text(self) -> str:
        """Returns the value as the text that was written. Raises DocumentError if it is empty, a list or a mapping."""
        if not isinstance(self.node, yaml.ScalarNode) or self.is_empty or not self.node.value.strip():
            advice = f"; {_QUOTE_ADVICE}" if isinstance(self.node, yaml.MappingNode) else ""
            if self.node is not None and self.node.tag.startswith("!"):
                advice = "; put a text that starts with `!` in quotes"
            raise self.error(f"expected a text, found {self._describe_kind()}{advice}")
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
            replace(self, node=node, path=f"{self.path}[{index}]", line=node.start_mark.line + 1)
            for index, node in enumerate(self.node.value)
        ]

    def fields(self, allowed: Sequence[str], required: Sequence[str] = ()) -> dict[str, Value]:
        """Returns the values of this YAML mapping by key.

        Raises DocumentError if a key in `required` is missing. A key that is not in `allowed` is left out; see
        `tolerate`.
        """
        values = self.entries()
        for key, value in values.items():
            if key not in allowed:
                effect = "" if self.strict else " has no effect"
                self.tolerate(f"unknown key {key!r}{effect}; expected {', '.join(allowed)}", value.line)
        for key in required:
            if key not in values:
                raise self.error(f"{key} is missing; expected `{key}: …`")
        return {key: value for key, value in values.items() if key in allowed}

    def entries(self) -> dict[str, Value]:
        """The values of a mapping by key, with those that `<<` merges. Of duplicates the last counts; see `tolerate`."""
        if not isinstance(self.node, yaml.MappingNode):
            raise self.error(f"expected keys and values (`key: value`), found {self._describe_kind()}")
        values: dict[str, Value] = {}
        merged: dict[str, Value] = {}
        for key_node, value_node in self.node.value:
            line = key_node.start_mark.line + 1
            if not isinstance(key_node, yaml.ScalarNode):
                raise self.error("expected plain text as a key", line)
            key = key_node.value
            if key_node.tag == "tag:yaml.org,2002:merge":
                for source in value_node.value if isinstance(value_node, yaml.SequenceNode) else [value_node]:
                    merged = replace(self, node=source, line=line).entries() | merged
                continue
            if key in values:
                effect = "" if self.strict else "; only the last one counts"
                self.tolerate(f"duplicate key {key!r} (first on line {values[key].line}){effect}", line)
            values[key] = replace(self, node=value_node, path=f"{self.path}.{key}" if self.path else key, line=line)
        return merged | values

    def _describe_kind(self) -> str:
        if self.is_empty:
            return "nothing"
        if isinstance(self.node, yaml.ScalarNode):
            return repr(self.node.value[:80])
        return "a list" if isinstance(self.node, yaml.SequenceNode) else "keys and values"


def read(text: bytes, file: str, *, strict: bool = True) -> Value:
    """Parses a single YAML document. Raises DocumentError. For `strict`, see `Value.tolerate`."""
    if len(text) > TEXT_BYTES_MAX:
        raise DocumentError(file, 1, f"{len(text)} bytes; expected at most {TEXT_BYTES_MAX}")
    try:
        decoded = text_files.read(io.BytesIO(text))
    except text_files.EncodingError as error:
        raise DocumentError(file, error.line, error.problem) from None
    try:
        _reject_unsafe(decoded, file)
        nodes = list(yaml.compose_all(decoded, Loader=_LOADER))
    except yaml.reader.ReaderError as error:
        line = decoded.partition(chr(error.character))[0].count("\n") + 1
        raise DocumentError(file, line, "the text has a control character; remove it") from None
    except yaml.MarkedYAMLError as error:
        mark = error.problem_mark or error.context_mark
        reason = ", ".join(part for part in (error.context, error.problem) if part)
        if reason.startswith("mapping values are not allowed"):
            reason += f"; check the indentation, and {_QUOTE_ADVICE}"
        raise DocumentError(file, mark.line + 1 if mark else 1, f"not valid YAML: {reason}") from None
    except ValueError, OverflowError:
        raise DocumentError(file, 1, "an escape such as \\ud83d is no character; write the character itself") from None
    if not nodes:
        raise DocumentError(file, 1, "the file is empty; expected a YAML document")
    _limit_aliases(nodes[0], file)
    document = Value(nodes[0], file, "", nodes[0].start_mark.line + 1, strict)
    if len(nodes) > 1:
        document.tolerate("a second document has no effect; remove the `---`", nodes[1].start_mark.line + 1)
    return document


def _limit_aliases(root: yaml.Node, file: str) -> None:
    """Rejects a document that would be too large or too deep if its aliases were written out."""
    pending = [(root, 0)]
    size = 0
    while pending:
        node, depth = pending.pop()
        size += len(node.value)
        if size > TEXT_BYTES_MAX or depth > DEPTH_MAX:
            limits = f"{TEXT_BYTES_MAX} bytes or {DEPTH_MAX} levels"
            raise DocumentError(file, node.start_mark.line + 1, f"aliases expand to more than {limits}; use fewer")
        if isinstance(node, yaml.SequenceNode):
            pending += [(child, depth + 1) for child in node.value]
        elif isinstance(node, yaml.MappingNode):
            pending += [(child, depth + 1) for pair in node.value for child in pair]


def _reject_unsafe(text: str, file: str) -> None:
    """Rejects deep nesting, which can exhaust the stack."""
    depth = 0
    for event in yaml.parse(text, Loader=_LOADER):
        line = event.start_mark.line + 1 if event.start_mark else 1
        if isinstance(event, yaml.ScalarEvent):
            event.value.encode()  # raises ValueError for a surrogate, which no event can store
        elif isinstance(event, yaml.CollectionStartEvent):
            depth += 1
            if depth > DEPTH_MAX:
                raise DocumentError(file, line, f"more than {DEPTH_MAX} nested collections")
        elif isinstance(event, yaml.CollectionEndEvent):
            depth -= 1
