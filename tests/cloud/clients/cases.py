"""Runs cases: calls with the responses that AWS gives.

The files in `aws_cases` have the calls of each case in order, with AWS's responses and errors. They are condensed from
the checks of AWS's emulator evaluation suite (CC0), which AWS verified on real accounts, and from recorded responses;
`source` names them. Where AWS's message is empty, ours may say more. The files `SERVICE-rules.json` also have rules that
only AWS's documentation gives; their codes are not recorded.

`differs` says why a case differs here on purpose. The member `sixfold` of a step then has Sixfold's own response. It is
null for a step that is left out, because it needs the result of a rejected call, or a service that the test lacks.
"""

from __future__ import annotations

import base64
import functools
import json
import re
import uuid
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import boto3
import jmespath  # type: ignore[import-untyped]
import pytest
from botocore.config import Config
from botocore.exceptions import ClientError, ParamValidationError
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import padding
from tests.support.waiting import eventually_sync

REGION = "us-east-1"
SESSION = boto3.Session()
"""One for all accounts, because each session loads AWS's models again."""
SLOW_S = 60
"""Cases that wait for more than this are slow: `GetKeyLastUsage` is a minute behind."""


def cases(name: str) -> list[Any]:
    """The cases in a file as parameters of a test. Those without steps are facts for other tests."""
    parameters = []
    for case in json.loads((Path(__file__).parent / "aws_cases" / f"{name}.json").read_text()):
        if "steps" not in case:
            continue
        has_own_response = any(step.get("sixfold") for step in case["steps"])
        assert has_own_response == ("differs" in case), f"{case['name']}: expected both `differs` and `sixfold`"
        marks = []
        if any(step.get("within_s", 0) > 10 * SLOW_S for step in case["steps"]):
            marks += [pytest.mark.slow, pytest.mark.timeout(300)]
        parameters.append(pytest.param(case, id=case["name"], marks=marks))
    return parameters


def substitute(value: Any, variables: dict[str, Any]) -> Any:
    """`value` with `$name` and `${name}` replaced, and with the forms for bytes and documents."""
    if isinstance(value, list):
        return [substitute(element, variables) for element in value]
    if isinstance(value, str):
        if value.startswith("$") and value[1:] in variables:
            return variables[value[1:]]
        return re.sub(r"\$\{(\w+)\}", lambda match: str(variables[match[1]]), value)
    if not isinstance(value, dict):
        return value
    forms: dict[tuple[str, ...], Callable[[], Any]] = {
        ("bytes",): lambda: substitute(value["bytes"], variables).encode(),
        ("base64",): lambda: base64.b64decode(value["base64"]),
        ("json",): lambda: json.dumps(substitute(value["json"], variables)),
        ("wrapped", "for"): lambda: wrap_material(
            base64.b64decode(value["wrapped"]), substitute(value["for"], variables)
        ),
    }
    form = forms.get(tuple(value))
    return (
        form()
        if form
        else {substitute(name, variables): substitute(element, variables) for name, element in value.items()}
    )


def wrap_material(material: bytes, public: bytes) -> bytes:
    """Key material for an import."""
    key: Any = serialization.load_der_public_key(public)
    return bytes(key.encrypt(material, padding.OAEP(padding.MGF1(hashes.SHA256()), hashes.SHA256(), None)))


def get_member(response: Any, path: str) -> Any:
    """The member of a response at a path such as `Keys.0.KeyId`; None if there is none."""
    return jmespath.search(re.sub(r"\.(-?\d+)", r"[\1]", path), response)


def matches(actual: Any, expected: Any) -> bool:
    """Whether a response's member is as wanted: a value, or one of these conditions."""
    conditions: dict[str, Callable[[Any], bool]] = {
        "absent": lambda _: actual is None,
        "present": lambda _: actual is not None,
        "matches": lambda pattern: re.search(pattern, str(actual)) is not None,
        "contains": lambda element: element in actual,
        "length": lambda length: len(actual) == length,
        "not": lambda value: actual not in (value, None),
    }
    if isinstance(expected, dict) and len(expected) == 1 and (name := next(iter(expected))) in conditions:
        return conditions[name](expected[name])
    return bool(actual == expected)


class Account:
    """Calls the API as the operator, or with the sessions that a case opens."""

    def __init__(self, endpoint: str, secret: str) -> None:
        self._endpoint = endpoint
        self._keys: dict[str, tuple[str, ...]] = {"": ("bootstrap", secret)}

    def client(self, service: str, session_name: str, region: str, unvalidated: bool = False) -> Any:
        return self._client(service, self._keys[session_name], region, unvalidated)

    @functools.cache  # noqa: B019
    def _client(self, service: str, key: tuple[str, ...], region: str, unvalidated: bool) -> Any:
        key_arguments = dict(
            zip(("aws_access_key_id", "aws_secret_access_key", "aws_session_token"), key, strict=False)
        )
        config = Config(parameter_validation=not unvalidated)
        return SESSION.client(service, region, endpoint_url=self._endpoint, config=config, **key_arguments)

    def assume(self, role: str, name: str, **options: Any) -> None:
        """Opens the session `name`."""
        response = self.client("sts", "", REGION).assume_role(RoleArn=role, **{"RoleSessionName": "case", **options})
        credentials = response["Credentials"]
        self._keys[name] = (credentials["AccessKeyId"], credentials["SecretAccessKey"], credentials["SessionToken"])

    def check(self, case: dict[str, Any], step: dict[str, Any], variables: dict[str, Any]) -> None:
        """Makes one call. Raises AssertionError or ClientError if the response is not AWS's."""
        parameters = substitute(step.get("with", {}), variables)
        if "assume" in step:
            self.assume(substitute(step["assume"], variables), step["as"], **parameters)
            return
        service = step.get("service", case["service"])
        region = step.get("region", REGION)
        client = self.client(service, step.get("as", ""), region, "unvalidated" in step)
        if "error" in step:
            with pytest.raises((ClientError, ParamValidationError)) as raised:
                getattr(client, step["do"])(**parameters)
            rejection = getattr(raised.value, "response", {"Error": {"Code": "ParamValidation"}})
            status = rejection.get("ResponseMetadata", {}).get("HTTPStatusCode")
            error = rejection["Error"]
            actual = {"code": error.get("Code"), "message": error.get("Message", ""), "status": status}
            expected = {
                name: condition for name, condition in substitute(step["error"], variables).items() if condition != ""
            }
            assert all(matches(actual[name], condition) for name, condition in expected.items()), (
                f"wanted {expected}, found {actual}"
            )
            return
        response = getattr(client, step["do"])(**parameters)
        for path, expected in substitute(step.get("expect", {}), variables).items():
            assert matches(get_member(response, path), expected), (
                f"{path}: wanted {expected!r}, found {get_member(response, path)!r}"
            )
        variables.update({name: get_member(response, path) for name, path in step.get("save", {}).items()})


def run(case: dict[str, Any], account: Account) -> None:
    """Runs a case step by step. A step that takes effect later on AWS is repeated until it holds."""
    variables: dict[str, Any] = {"unique": uuid.uuid4().hex[:12], "region": REGION, "account": "000000000000"}
    for step in _iter_steps(case):
        within_s = min(step.get("within_s", 0), 2 * SLOW_S)
        _repeat(functools.partial(account.check, case, step, variables), within_s)


def _iter_steps(case: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """Yields the steps with the responses that Sixfold must give."""
    for step in case["steps"]:
        if "sixfold" not in step:
            yield step
        elif step["sixfold"] is not None:
            call = {name: value for name, value in step.items() if name not in ("expect", "error")}
            yield call | step["sixfold"]


def _repeat(check: Callable[[], None], within_s: float) -> None:
    """Calls `check` until it passes. After `within_s`, raises its last error."""
    errors: list[BaseException] = []

    def has_passed() -> bool:
        try:
            check()
        except (AssertionError, ClientError, pytest.fail.Exception) as error:  # the last one: an error has not come yet
            errors.append(error)
            return False
        return True

    try:
        eventually_sync(has_passed, "the step holds", within_s)
    except AssertionError:
        raise errors[-1] from None
