"""Runs cases: calls with the answers that AWS gives.

The files in `aws_cases` have the calls of each case in order, with AWS's answers and errors. They are condensed from the
checks of AWS's emulator evaluation suite (CC0), which AWS verified on real accounts, and from recorded answers; `source`
names them. `differs` says why an answer differs here on purpose. Where AWS's message is empty, ours may say more.
"""

from __future__ import annotations

import base64
import functools
import json
import re
import time
import uuid
from collections.abc import Callable
from pathlib import Path
from typing import Any

import boto3
import jmespath  # type: ignore[import-untyped]
import pytest
from botocore.config import Config
from botocore.exceptions import ClientError, ParamValidationError
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import padding
from tests.support.patience import PATIENCE

from sixfold.clock import SystemClock

REGION = "us-east-1"
CLOCK = SystemClock()
SLOW_S = 60
"""Cases that wait for more than this are slow: `GetKeyLastUsage` is a minute behind."""


def cases(name: str) -> list[Any]:
    """The cases in a file as parameters of a test. Those without steps are facts for other tests."""
    found = []
    for case in json.loads((Path(__file__).parent / "aws_cases" / f"{name}.json").read_text()):
        if "steps" not in case:
            continue
        marks = [pytest.mark.xfail(strict=True, reason=case["differs"])] if "differs" in case else []
        if any(step.get("within_s", 0) > 10 * SLOW_S for step in case["steps"]):
            marks += [pytest.mark.slow, pytest.mark.timeout(300)]
        found.append(pytest.param(case, id=case["name"], marks=marks))
    return found


def filled(value: Any, known: dict[str, Any]) -> Any:
    """`value` with `$name` and `${name}` replaced, and with the forms for bytes and documents."""
    if isinstance(value, list):
        return [filled(each, known) for each in value]
    if isinstance(value, str):
        if value.startswith("$") and value[1:] in known:
            return known[value[1:]]
        return re.sub(r"\$\{(\w+)\}", lambda found: str(known[found[1]]), value)
    if not isinstance(value, dict):
        return value
    forms: dict[tuple[str, ...], Callable[[], Any]] = {
        ("bytes",): lambda: filled(value["bytes"], known).encode(),
        ("base64",): lambda: base64.b64decode(value["base64"]),
        ("json",): lambda: json.dumps(filled(value["json"], known)),
        ("wrapped", "for"): lambda: wrapped(base64.b64decode(value["wrapped"]), filled(value["for"], known)),
    }
    form = forms.get(tuple(value))
    return form() if form else {filled(name, known): filled(each, known) for name, each in value.items()}


def wrapped(material: bytes, public: bytes) -> bytes:
    """Key material for an import."""
    key: Any = serialization.load_der_public_key(public)
    return bytes(key.encrypt(material, padding.OAEP(padding.MGF1(hashes.SHA256()), hashes.SHA256(), None)))


def at(answer: Any, path: str) -> Any:
    """The member of an answer at a path such as `Keys.0.KeyId`; None if there is none."""
    return jmespath.search(re.sub(r"\.(-?\d+)", r"[\1]", path), answer)


def fits(found: Any, wanted: Any) -> bool:
    """Whether an answer's member is as wanted: a value, or one of these conditions."""
    conditions: dict[str, Callable[[Any], bool]] = {
        "absent": lambda _: found is None,
        "present": lambda _: found is not None,
        "matches": lambda pattern: re.search(pattern, str(found)) is not None,
        "contains": lambda each: each in found,
        "length": lambda length: len(found) == length,
        "not": lambda value: found not in (value, None),
    }
    if isinstance(wanted, dict) and len(wanted) == 1 and (name := next(iter(wanted))) in conditions:
        return conditions[name](wanted[name])
    return bool(found == wanted)


class Account:
    """Calls the API as the operator, or with the sessions that a case opens."""

    def __init__(self, endpoint: str, secret: str) -> None:
        self._endpoint = endpoint
        self._session = boto3.Session()  # one for all callers, as each session loads AWS's models again
        self._keys: dict[str, tuple[str, ...]] = {"": ("bootstrap", secret)}

    def client(self, service: str, who: str, region: str, unvalidated: bool = False) -> Any:
        return self._client(service, self._keys[who], region, unvalidated)

    @functools.cache  # noqa: B019
    def _client(self, service: str, key: tuple[str, ...], region: str, unvalidated: bool) -> Any:
        named = dict(zip(("aws_access_key_id", "aws_secret_access_key", "aws_session_token"), key, strict=False))
        config = Config(parameter_validation=not unvalidated)
        return self._session.client(service, region, endpoint_url=self._endpoint, config=config, **named)

    def assume(self, role: str, name: str, **options: Any) -> None:
        """Opens the session `name`."""
        made = self.client("sts", "", REGION).assume_role(RoleArn=role, **{"RoleSessionName": "case", **options})
        given = made["Credentials"]
        self._keys[name] = (given["AccessKeyId"], given["SecretAccessKey"], given["SessionToken"])

    def check(self, case: dict[str, Any], step: dict[str, Any], known: dict[str, Any]) -> None:
        """Makes one call. Raises AssertionError or ClientError if the answer is not AWS's."""
        given = filled(step.get("with", {}), known)
        if "assume" in step:
            self.assume(filled(step["assume"], known), step["as"], **given)
            return
        service, region = step.get("service", case["service"]), step.get("region", REGION)
        client = self.client(service, step.get("as", ""), region, "unvalidated" in step)
        if "error" in step:
            with pytest.raises((ClientError, ParamValidationError)) as raised:
                getattr(client, step["do"])(**given)
            refusal = getattr(raised.value, "response", {"Error": {"Code": "ParamValidation"}})
            status = refusal.get("ResponseMetadata", {}).get("HTTPStatusCode")
            error = refusal["Error"]
            found = {"code": error.get("Code"), "message": error.get("Message", ""), "status": status}
            wanted = {name: each for name, each in filled(step["error"], known).items() if each != ""}
            assert all(fits(found[name], each) for name, each in wanted.items()), f"wanted {wanted}, found {found}"
            return
        answer = getattr(client, step["do"])(**given)
        for path, wanted in filled(step.get("expect", {}), known).items():
            assert fits(at(answer, path), wanted), f"{path}: wanted {wanted!r}, found {at(answer, path)!r}"
        known.update({name: at(answer, path) for name, path in step.get("save", {}).items()})


def run(case: dict[str, Any], account: Account) -> None:
    """Runs a case step by step. A step that takes effect later on AWS is repeated until it holds."""
    known: dict[str, Any] = {"unique": uuid.uuid4().hex[:12], "region": REGION, "account": "000000000000"}
    for step in case["steps"]:
        deadline = CLOCK.monotonic() + PATIENCE * min(step.get("within_s", 0), 2 * SLOW_S)
        while True:
            try:
                account.check(case, step, known)
                break
            except (AssertionError, ClientError, pytest.fail.Exception):  # the last one: an error has not come yet
                if CLOCK.monotonic() >= deadline or "differs" in case:
                    raise
                time.sleep(0.1)
