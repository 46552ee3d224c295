"""A person who clicks the dashboard's buttons, for tests that block."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

from anyio.from_thread import BlockingPortal, start_blocking_portal
from tests.conftest import missing
from tests.support import browser as browsers
from tests.support.browser import Browser

NOTHING_DONE = "nothing was done"
_OUTCOME = """(({ className, innerText }) => innerText && !innerText.endsWith(" …") && [className, innerText])
(document.querySelector("#toast"))"""


class Outcome(NamedTuple):
    tone: str
    text: str


class Person(NamedTuple):
    browser: Browser
    loop: BlockingPortal

    def run(self, script: str) -> Any:
        return self.loop.call(self.browser.run, script)

    def open(self, page: str, *texts: str) -> None:
        """Reads a page again, also if it is the present one. Loading the whole document would take much longer."""
        self.run(f"history.replaceState(null, '', {json.dumps(f'#/{page}')}), dispatchEvent(new Event('hashchange'))")
        self.see("", *texts)

    def reload(self, *texts: str) -> None:
        self.loop.call(self.browser.load, self.run("location.href"))
        self.see(*texts)

    def see(self, *texts: str) -> None:
        for text in texts:
            self.loop.call(self.browser.wait_for_text, text)

    def filter(self, text: str) -> None:
        """Types into the filter of the last table that has one."""
        field = "[...document.querySelectorAll('input[type=search]')].at(-1)"
        event = "new Event('input', {bubbles: true})"
        self.run(f"Object.assign({field}, {{value: {json.dumps(text)}}}).dispatchEvent({event})")

    def click(self, label: str, within: str = "") -> str:
        """Clicks a button in the row that contains `within`. Returns the text of its dialog."""
        self.run("document.querySelector('#toast').click()")  # the last outcome can cover the button
        self.loop.call(self.browser.click, label, within)
        return str(self.run("document.querySelector('dialog[open]').innerText"))

    def confirm(self, text: str | None = None, key: str | None = None) -> Outcome:
        """Confirms the open dialog, and waits for the outcome."""
        self._submit(text, key)
        return Outcome(*self.loop.call(self.browser.wait_until, _OUTCOME))

    def confirm_invalid(self, text: str, key: str | None = None) -> str:
        """Confirms the open dialog with a text that is rejected. Returns the reason, which the dialog then shows."""
        self._submit(text, key)
        return str(self.loop.call(self.browser.wait_until, "document.querySelector('dialog[open] .note')?.textContent"))

    def _submit(self, text: str | None, key: str | None) -> None:
        for field, value in (("#text textarea", text), ("#key input", key)):
            if value is not None:
                self.run(f"document.querySelector('{field}').value = {json.dumps(value)}")
        self.run("document.querySelector('#confirm').click()")


@contextlib.contextmanager
def sign_in(link: str, directory: Path) -> Iterator[Person]:
    """Opens a link of `sixfold dashboard` in a new browser."""
    if browsers.program() is None:
        missing("Chromium is missing; install the package chromium")
    with start_blocking_portal() as loop, loop.wrap_async_context_manager(browsers.open_browser(directory)) as browser:
        loop.call(browser.load, link)
        person = Person(browser, loop)
        person.see("Sign out")
        yield person
