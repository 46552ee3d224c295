"""`sixfold iam issuers create-token` as it is typed."""

from __future__ import annotations

import base64
import json
import stat
from pathlib import Path
from typing import Any

from tests.framework.cli.commands import Sixfold


def claims(token: str) -> Any:
    """What a JWT says, its signature aside."""
    body = token.strip().split(".")[1]
    return json.loads(base64.urlsafe_b64decode(body + "=" * (-len(body) % 4)))


def test_a_token_is_printed_or_goes_to_a_private_file(tmp_path: Path) -> None:
    """A claim is JSON, or else text."""
    sixfold = Sixfold(tmp_path / "data")
    path = tmp_path / "token.jwt"
    deep = "[" * 20_000
    sixfold.run_ok("iam", "issuers", "create-local")
    args = ("iam", "issuers", "create-token", "--sub", "alice", "--claim", "level=3", "--claim", f"deep={deep}")
    assert {"sub": "alice", "level": 3, "deep": deep}.items() <= claims(sixfold.run_ok(*args)).items()
    summary = sixfold.json(*args)
    assert (claims(summary["token"])["sub"], summary["issuer"], summary["lifetime_s"]) == ("alice", "local", 900)
    summary = sixfold.json(*args, "--output", str(path))
    assert (summary["file"], "token" in summary, stat.S_IMODE(path.stat().st_mode)) == (str(path), False, 0o600)
    assert claims(path.read_text())["sub"] == "alice"
    assert sixfold.run_ok(*args, "--output", str(path)) == ""
