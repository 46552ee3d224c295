"""Reads the JUnit reports that a build wrote.

Source: Apache Ant's and Maven Surefire's report formats, as pytest, Gradle and others write them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from pathlib import Path
from xml.parsers import expat

import msgspec

BYTES_MAX = 32 << 20
"""Maximum size of all reports of a build."""
FILES_MAX = 5000
FAILURES_MAX = 200
_NAME_CHARS_MAX = 300
_TEXT_CHARS_MAX = 2000
_READ_CHARS_MAX = 16 * 1024
"""Number of characters that are read from a text.

It exceeds the kept length by more than the length of a secret, so no secret is cut before it is masked.
"""


class Failure(msgspec.Struct, frozen=True, kw_only=True):
    """A test that failed or had an error."""

    name: str
    """Name of the test, with its class or module."""
    message: str
    details: str


class Tests(msgspec.Struct, kw_only=True):
    """The results in all reports of a build."""

    passed: int = 0
    failed: int = 0
    skipped: int = 0
    failures: list[Failure] = []
    """The first `FAILURES_MAX` failed tests."""
    problems: list[str] = []
    """Why reports could not be read."""
    is_truncated: bool = False
    """Whether a report breaks off or is beyond the limits. Its rest may have a failed test."""

    @property
    def summary(self) -> str:
        """The test results in one line, for example `tests: 12 passed, 1 failed (test_a.test_b)`."""
        first = f" ({self.failures[0].name}{', …' * (self.failed > 1)})" if self.failures else ""
        parts = [f"{self.passed} passed", f"{self.failed} failed{first}" * bool(self.failed)]
        parts += [f"{self.skipped} skipped" * bool(self.skipped), "not all reports were read" * bool(self.problems)]
        return f"tests: {', '.join(filter(None, parts))}"


def read(files: Iterable[tuple[str, Path]], redact: Callable[[str], str]) -> Tests:
    """Reads JUnit test reports, and returns their combined results.

    `files` has the name and path of each report. Symbolic links are not followed. `redact` removes secrets from a text.
    """
    tests = Tests()
    remaining_bytes = BYTES_MAX
    for count, (name, path) in enumerate(files, 1):
        remaining_bytes -= path.lstat().st_size
        if remaining_bytes < 0 or count > FILES_MAX:
            tests.problems.append(f"expected at most {FILES_MAX} reports with {BYTES_MAX} bytes, found more")
            tests.is_truncated = True
            break
        parser = _Parser(tests, redact)
        try:
            if path.is_symlink():
                raise ValueError("it is a link")
            parser.parse(path.read_bytes())
        except (expat.ExpatError, ValueError, LookupError, OSError) as error:
            tests.is_truncated |= parser.has_root
            if len(tests.problems) < FAILURES_MAX:
                tests.problems.append(redact(f"{name!r} is not a JUnit report: {error}"))
    return tests


class _Parser:
    """Counts the test cases of one report. It builds no XML tree, and rejects entity definitions."""

    def __init__(self, tests: Tests, redact: Callable[[str], str]) -> None:
        self._tests = tests
        self._redact = redact
        self.has_root = self._in_case = self._in_failure = False
        self._suite = self._name = self._outcome = self._message = self._details = ""

    def parse(self, content: bytes) -> None:
        parser = expat.ParserCreate()
        parser.buffer_text = True
        parser.StartDoctypeDeclHandler = self._on_doctype
        parser.StartElementHandler = self._on_start
        parser.CharacterDataHandler = self._on_text
        parser.EndElementHandler = self._on_end
        parser.Parse(content, True)

    def _on_doctype(self, *_: object) -> None:
        raise ValueError("it has a DOCTYPE")

    def _on_start(self, tag: str, attributes: dict[str, str]) -> None:
        if not self.has_root and tag not in ("testsuites", "testsuite"):
            raise ValueError(f"expected <testsuites> or <testsuite>, found <{tag[:40]}>")
        self.has_root = True
        if tag == "testcase":
            self._in_case = True
            self._name = ".".join(filter(None, (attributes.get("classname"), attributes.get("name"))))
            self._outcome = self._message = self._details = ""
        elif tag == "testsuite":
            self._suite = attributes.get("name", "")
        elif tag in ("failure", "error"):
            if not self._in_case:  # the suite itself has failed, for example in its setup
                self._name = self._suite
                self._message = self._details = ""
            self._outcome = "failed"
            self._in_failure = True
            self._message = self._message or attributes.get("message", "")
        elif tag == "skipped":
            self._outcome = self._outcome or "skipped"

    def _on_text(self, text: str) -> None:
        if self._in_failure and len(self._details) < _READ_CHARS_MAX:
            self._details += text

    def _on_end(self, tag: str) -> None:
        self._in_failure = False
        if tag != "testcase" and (self._in_case or tag not in ("failure", "error")):
            return
        self._in_case = False
        tests = self._tests
        tests.passed += not self._outcome
        tests.skipped += self._outcome == "skipped"
        tests.failed += self._outcome == "failed"
        if self._outcome == "failed" and len(tests.failures) < FAILURES_MAX:
            name = " ".join(self._sanitize(self._name).split())[:_NAME_CHARS_MAX]
            message = self._sanitize(self._message)
            details = self._sanitize(self._details)
            tests.failures.append(Failure(name=name, message=message, details=details))

    def _sanitize(self, text: str) -> str:
        excerpt = self._redact(text[:_READ_CHARS_MAX]).strip()[:_TEXT_CHARS_MAX]
        return "".join(char if char.isprintable() or char == "\n" else " " for char in excerpt)
