"""What is fuzzed: each parser of bytes that come from outside, as a function from bytes that may raise nothing.

A target swallows the errors that its parser declares, and nothing else; what was parsed is used, too, so that a value
which only looks well formed shows.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Callable, Mapping

from sixfold.gateway.aws.errors import AwsError
from sixfold.network import sigv4
from sixfold_functions.iam.tokens import oidc
from sixfold_functions.kms.audit import checkpoints, entries
from sixfold_functions.kms.crypto import ciphertext as blob
from sixfold_functions.kms.crypto import encryption_context
from sixfold_functions.kms.serve import aws_json
from sixfold_functions.shared.policy import document, trust_policy

NOW_S = 1_790_000_000
KEY = bytes(range(32))
VERSION = bytes(range(100, 116))
CONTEXT = {"topic": "payments"}
ISSUER_URL = "https://login.example.com"
JWK = {"kty": "OKP", "crv": "Ed25519", "x": "11qYAYKxCrfVS_7TyWQHOg7hcvPapiMlrwIaaPcHURo", "kid": "k1"}
"""The public key of RFC 8037's example."""
ISSUER = oidc.Issuer(ISSUER_URL, ("sixfold",), oidc.parse_jwks(json.dumps({"keys": [JWK]})))
REQUESTS = (
    document.Request("kms:Decrypt", "arn:aws:kms:local:000000000000:key/1", {}, (document.EVERYONE,)),
    document.Request(
        "kms:Encrypt",
        "*",
        {
            "aws:PrincipalTag/team": ("risk", "7", ""),
            "kms:EncryptionContext:topic": ("2026-01-31T12:00:00Z", "1e999999"),
            "aws:PrincipalArn": ("arn:aws:iam::000000000000:role/a", "10.0.0.1", "\ud800"),
        },
        (document.Principal("AWS", "arn:aws:iam::000000000000:root"),),
    ),
)
VERIFIER = checkpoints.Signer("sixfold.audit/00", bytes(32)).verifier


def decode_text(data: bytes) -> str:
    """Text, halves of surrogate pairs included: JSON's escapes can make them."""
    with contextlib.suppress(UnicodeDecodeError):
        return data.decode("utf-8", "surrogatepass")
    return data.decode("utf-8", "replace")


def ciphertext(data: bytes) -> None:
    """A ciphertext blob: nothing opens but what the key sealed, and that with its context alone."""
    with contextlib.suppress(blob.InvalidBlobError):
        blob.parse(data)
        assert blob.unseal(KEY, data, CONTEXT) == b"p" * 32, "a blob opened that nobody sealed"


def policies(data: bytes) -> None:
    """A policy of each kind: what is read can be asked, and read again from its own text."""
    text = decode_text(data)
    for parse in (document.parse_permission_policy, document.parse_key_policy, trust_policy.parse):
        try:
            read = parse(text)
        except document.MalformedPolicyError:
            continue
        for request in REQUESTS:
            verdict = document.evaluate([read], request)
            assert not (verdict.allowed and verdict.denied)
        assert parse(text) == read


def signature(data: bytes) -> None:
    """The Authorization header of a signed request, and the request's other parts, separated by empty lines."""
    head, _, rest = data.partition(b"\n\n")
    path, _, query = rest.partition(b"?")
    with contextlib.suppress(sigv4.SignatureError):
        signed = sigv4.parse(head.decode("latin-1"))
        headers = [(name, "20260921T131320Z" if name == "x-amz-date" else "v") for name in signed.headers]
        request = sigv4.Request("POST", path.decode("latin-1"), query.decode("latin-1"), headers)
        sigv4.verify(signed, request, sigv4.examine(signed, request, float(NOW_S)), "0" * 64, "secret")
        raise AssertionError("a signature was found right that nobody made")


def web_identity(data: bytes) -> None:
    """A web identity token: read, and held to its issuer's key."""
    text = decode_text(data)
    with contextlib.suppress(AwsError):
        oidc.verify(text, {ISSUER_URL: ISSUER}, float(NOW_S))
        raise AssertionError("a token was found right that its issuer did not sign")


def claims(data: bytes) -> None:
    """The payload of a token whose signature is right: its issuer may write anything."""
    with contextlib.suppress(AwsError):
        oidc._verify_claims(ISSUER, oidc._parse_object(data, "payload"), float(NOW_S))


def key_set(data: bytes) -> None:
    """An issuer's JWKS: what is read has public keys that can be found."""
    text = decode_text(data)
    with contextlib.suppress(oidc.MalformedKeySetError):
        keys = oidc.parse_jwks(text)
        assert all(keys.find(key.key_id, key.algorithm) is not None for key in keys.keys)


def request(data: bytes) -> None:
    """The JSON of an operation of the key service, its name before the first newline."""
    name, _, body = data.partition(b"\n")
    operation = name.decode("ascii", "replace")
    with contextlib.suppress(AwsError, encryption_context.InvalidContextError, document.MalformedPolicyError):
        parameters = aws_json.parse_parameters(operation, body)
        encryption_context.encode(parameters.get("EncryptionContext") or {})
        if operation == "PutKeyPolicy":
            document.parse_key_policy(str(parameters.get("Policy", "")))
        aws_json.encode_parameters(operation, parameters)


def note(data: bytes) -> None:
    """Signed notes, checkpoints and verifier keys of the audit trail, as files that someone hands over."""
    text = decode_text(data)
    for parse in (
        checkpoints.split_checkpoints,
        checkpoints.parse_checkpoint,
        checkpoints.parse_verifier,
        _open_checkpoint,
    ):
        with contextlib.suppress(checkpoints.NoteError):
            parse(text)


def trail(data: bytes) -> None:
    """Lines of entries, as `sixfold audit verify --file` reads them."""
    links = []
    for line in data.splitlines():
        with contextlib.suppress(entries.InvalidAuditEntryError):
            links.append(entries.parse(line))
    checkpoints.check(links, (), [VERIFIER])


def _open_checkpoint(text: str) -> None:
    checkpoints.open_checkpoint(text, [VERIFIER])
    raise AssertionError("a note was found right that nobody signed")


TARGETS: Mapping[str, Callable[[bytes], None]] = {
    "blob": ciphertext,
    "policy": policies,
    "sigv4": signature,
    "jwt": web_identity,
    "claims": claims,
    "jwks": key_set,
    "request": request,
    "note": note,
    "trail": trail,
}
