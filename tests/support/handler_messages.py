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
    return [json.loads(line) for line in path.read_text().splitlines()] if path.exists() else []
