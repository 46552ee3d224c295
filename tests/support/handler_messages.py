"""Messages of handlers in other processes, as lines of JSON in a file."""

import json
import os
from pathlib import Path
from typing import Any

FILE = "HANDLER_MESSAGES_FILE"


def send_message(value: Any) -> None:
    with open(os.environ[FILE], "a") as file:
        file.write(json.dumps(value) + "\n")


def read_messages() -> list[Any]:
    path = Path(os.environ[FILE])
    text = path.read_text() if path.exists() else ""
    *lines, _ = text.split("\n")  # a handler may still be writing the last one
    return [json.loads(line) for line in lines]
