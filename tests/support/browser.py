"""Drives a headless Chromium. Source: Chrome DevTools Protocol, over the descriptors of `--remote-debugging-pipe`."""

from __future__ import annotations

import asyncio
import base64
import contextlib
import itertools
import json
import os
import shutil
import signal
import socket
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

from tests.support.timeouts import TIMEOUT_FACTOR
from tests.support.waiting import eventually

_OPTIONS = (
    *("--headless", "--remote-debugging-pipe", "--disable-gpu", "--disable-quic", "--no-first-run", "--lang=en-US"),
    *("--disable-background-networking", "--disable-component-update", "--disable-sync", "--disable-extensions"),
    *("--disable-dev-shm-usage", "--disable-crash-reporter", "--hide-scrollbars", "--no-proxy-server"),
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
)
# Finding and clicking are one step, because a live page may move in between.
_CLICK = """(text, within) => {
  const scope = document.querySelector("dialog[open]") ?? document;
  const found = [...scope.querySelectorAll("a, button, summary")].find((each) =>
    (each.querySelector("text") ?? each).textContent === text && each.checkVisibility()
    && (each.closest("tr, .stage, header, section") ?? each).textContent.includes(within));
  if (!found || document.querySelector("main").ariaBusy === "true") return false;
  found.scrollIntoView({ block: "center", inline: "center" });
  const { x, y, width, height } = found.getClientRects()[0];
  if (!found.contains(document.elementFromPoint(x + width / 2, y + height / 2))) return false;
  const leaves = found.matches("a") && found.getAttribute("href") !== location.hash;
  found.dispatchEvent(new MouseEvent("click", { bubbles: true, cancelable: true }));
  if (leaves) document.querySelector("main").ariaBusy = "true";
  return true;
}"""


def program() -> str | None:
    """The path of Chromium, if it is installed."""
    return shutil.which("chromium") or shutil.which("chromium-browser")


class Browser:
    """One tab."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.events: list[dict[str, Any]] = []
        self._writer = writer
        self._numbers = itertools.count(1)
        self._waiting: dict[int, asyncio.Future[dict[str, Any]]] = {}
        self._session: dict[str, str] = {}
        self.reading = asyncio.create_task(self._read(reader))

    async def _read(self, reader: asyncio.StreamReader) -> None:
        with contextlib.suppress(asyncio.IncompleteReadError, ConnectionError):
            while True:
                message = json.loads((await reader.readuntil(b"\0"))[:-1])
                if "id" not in message:
                    self.events.append(message)
                elif not (response := self._waiting.pop(message["id"])).done():
                    response.set_result(message)

    async def send(self, method: str, **parameters: Any) -> Any:
        """Calls a method of the protocol."""
        number = next(self._numbers)
        response = self._waiting[number] = asyncio.get_running_loop().create_future()
        self._writer.write(
            json.dumps({"id": number, "method": method, "params": parameters, **self._session}).encode() + b"\0"
        )
        await asyncio.wait((response, self.reading), return_when=asyncio.FIRST_COMPLETED)
        assert response.done(), f"Chromium ended during {method}"
        assert "error" not in response.result(), f"{method}: {response.result()['error']}"
        return response.result()["result"]

    async def attach(self) -> None:
        """Opens the tab."""
        target = await self.send("Target.createTarget", url="about:blank")
        self._session = await self.send("Target.attachToTarget", **target, flatten=True)
        await self.show_as(1280, 800)

    async def show_as(self, width: int, height: int, scheme: str = "light") -> None:
        """Sets the size of the window, and the colours that its user prefers."""
        await self.send(
            "Emulation.setDeviceMetricsOverride", width=width, height=height, deviceScaleFactor=1, mobile=False
        )
        await self.send("Emulation.setEmulatedMedia", features=[{"name": "prefers-color-scheme", "value": scheme}])
        await self.run("new Promise((drawn) => requestAnimationFrame(() => requestAnimationFrame(drawn)))")

    async def run(self, script: str) -> Any:
        """The value of a JavaScript expression, which is awaited."""
        response = await self.send("Runtime.evaluate", expression=script, returnByValue=True, awaitPromise=True)
        assert "exceptionDetails" not in response, response["exceptionDetails"]
        return response["result"].get("value")

    async def wait_until(self, script: str, deadline_s: float = 60.0) -> Any:
        """The first true value of an expression."""

        async def evaluate() -> Any:
            with contextlib.suppress(AssertionError):  # the next document is loading
                return await self.run(script)

        try:
            return await eventually(evaluate, script[-200:], deadline_s)
        except AssertionError as error:
            raise AssertionError(f"{error}\nthe page shows: {await self.run('document.body.innerText')}") from None

    async def load(self, url: str) -> None:
        """Loads a document again, also if only the part after `#` differs."""
        for address in ("about:blank", url):
            await self.send("Page.navigate", url=address)
            await self.wait_until(f"location.href.startsWith({json.dumps(address.partition('#')[0])})")

    async def wait_for_text(self, text: str) -> None:
        """Waits until the page has been drawn and shows `text`."""
        drawn = "document.querySelector('main').ariaBusy !== 'true'"
        await self.wait_until(f"{drawn} && document.body.innerText.includes({json.dumps(text)})")

    async def click(self, text: str, within: str = "") -> None:
        """Clicks a visible link or button with this text, once there is one in a row or block that contains `within`."""
        await self.wait_until(f"({_CLICK})({json.dumps(text)}, {json.dumps(within)})")

    async def press(self, key: str, code: int) -> None:
        """Presses a key."""
        text = {"Enter": "\r"}.get(key, key if len(key) == 1 else "")
        await self.send("Input.dispatchKeyEvent", type="keyDown", key=key, windowsVirtualKeyCode=code, text=text)
        await self.send("Input.dispatchKeyEvent", type="keyUp", key=key, windowsVirtualKeyCode=code)

    def received_bytes(self) -> int:
        """What `events` say has come over the wire, after `Network.enable`."""
        params_by_event = {
            name: [event["params"] for event in self.events if event["method"] == f"Network.{name}"]
            for name in ("loadingFinished", "dataReceived")
        }
        finished = {params["requestId"]: params["encodedDataLength"] for params in params_by_event["loadingFinished"]}
        streamed = (
            params["dataLength"] for params in params_by_event["dataReceived"] if params["requestId"] not in finished
        )
        return int(sum(finished.values()) + sum(streamed))

    async def screenshot(self, path: Path) -> None:
        """Saves what the window shows, in the format of the path's suffix."""
        response = await self.send("Page.captureScreenshot", format=path.suffix[1:], quality=80)
        await asyncio.to_thread(path.write_bytes, base64.b64decode(response["data"]))


@contextlib.asynccontextmanager
async def open_browser(directory: Path) -> AsyncIterator[Browser]:
    """A browser that keeps all its files in `directory`."""
    parent_socket, child_socket = socket.socketpair()
    options = [*_OPTIONS, f"--user-data-dir={directory}", *["--no-sandbox"] * (os.geteuid() == 0)]  # it rejects root
    with child_socket:
        child = await asyncio.create_subprocess_exec(
            *("sh", "-c", 'exec "$@" 3<&0 4<&0 </dev/null', "sh", program() or "chromium", *options),
            stdin=child_socket.fileno(),
            stdout=asyncio.subprocess.DEVNULL,
            stderr=asyncio.subprocess.DEVNULL,
            env={"PATH": os.environ["PATH"], "HOME": str(directory), "TZ": "UTC"},
            start_new_session=True,
        )
    reader, writer = await asyncio.open_unix_connection(sock=parent_socket, limit=64 << 20)
    browser = Browser(reader, writer)
    try:
        await browser.attach()
        yield browser
    finally:
        writer.close()  # Chromium ends with its pipe
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(child.wait(), 10 * TIMEOUT_FACTOR)
        with contextlib.suppress(ProcessLookupError):
            os.killpg(child.pid, signal.SIGKILL)
        await child.wait()
        await browser.reading
