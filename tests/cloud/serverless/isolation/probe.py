"""The code of a version in tests. It runs each line of its input as Python, and prints the value of `result` as JSON."""

from __future__ import annotations

import ast
import asyncio
import inspect
import json
import sys
from typing import Any


async def main() -> None:
    names: dict[str, Any] = {}
    while line := await asyncio.to_thread(sys.stdin.readline):
        code = compile(json.loads(line), "probe", "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
        try:
            outcome = eval(code, names)
            if inspect.isawaitable(outcome):
                await outcome
        except Exception as error:
            names["result"] = f"{type(error).__name__}: {error}"
        sys.stdout.write(json.dumps(names.pop("result", None)) + "\n")
        sys.stdout.flush()


if __name__ == "__main__":
    asyncio.run(main())
