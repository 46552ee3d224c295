"""Protects the root key with a PKCS#11 token (HSM). The key is created in the token and never leaves it.

The key is an AES-256 key, sensitive and not extractable. The token encrypts and decrypts the secrets in the root key
file with AES-GCM. The token is only used when the root key file is decrypted or written, for example when a process
starts. A KMS request does not need it.

The PKCS#11 module runs in a separate process (`seals/pkcs11_process.py`) with one session and one login. PKCS#11
modules have one login per process, some are not thread-safe, and a crash must not affect this process. The PIN is read
from a file with mode 0600 or a prompt, and passed to that process through a pipe.

Source: OASIS PKCS#11 3.1, 6.13.4 (AES-GCM), 4.6 (CKA_SENSITIVE, CKA_EXTRACTABLE).
"""

from __future__ import annotations

import base64
import hashlib
import os
import secrets
import subprocess
import sys
from collections.abc import Mapping
from typing import Any, Self

import msgspec

from sixfold_functions.shared.root_key.seals import pkcs11_process
from sixfold_functions.shared.root_key.seals.seal import (
    IV_BYTES,
    RootKeyError,
    Seal,
    SealedError,
    TokenUnavailableError,
    UnsealSecret,
)

MODULE = "SIXFOLD_KMS_PKCS11_MODULE"
"""Path of the PKCS#11 library. Default: the library with which the root key was created."""
RESPONSE_TIMEOUT_S = 60.0
"""Timeout of a request to the token. Network HSMs respond within seconds."""
_WRONG_PINS: set[bytes] = set()
"""Hashes of the PINs that a token has rejected, each with the token and key. This process does not send them again."""


class TokenSeal(Seal):
    """A seal that keeps the root key in a hardware security module (PKCS#11 token), which encrypts and decrypts."""

    kind = "pkcs11"
    waits_for = "PIN"

    def __init__(self, module: str, token: str, key_id: str = "") -> None:
        self._module = module
        self._token = token
        self._key_id = key_id
        self._pin: str | None = None

    def __repr__(self) -> str:
        return f"TokenSeal({self._token}, {'sealed' if self._pin is None else 'open'})"

    @classmethod
    def new(cls, module: str, token: str, pin: str) -> Self:
        """Creates a root key in the token that has the label `token`. Raises RootKeyError."""
        new_seal = cls(module, token, secrets.token_hex(16))
        new_seal._pin = pin
        new_seal._call_token("generate")
        return new_seal

    @classmethod
    def from_parameters(cls, parameters: Mapping[str, str]) -> Self:
        """Creates the seal from `parameters`, the PKCS#11 settings that the root key file stores.

        Raises RootKeyError if a setting is missing.
        """
        module, token, key_id = (parameters.get(name, "") for name in ("module", "token", "key"))
        if not (module and token and key_id):
            raise RootKeyError("the module, token or key is missing in it; restore the file from its backup")
        return cls(module, token, key_id)

    def parameters(self) -> Mapping[str, str]:
        """Returns the parameters to store in the root key file: PKCS#11 library, token label and key id."""
        return {"module": self._module, "token": self._token, "key": self._key_id}

    def open(self, secret: UnsealSecret) -> None:
        """Logs in to the token, and checks that it has the root key. Raises SealedError or RootKeyError.

        A process tries a wrong PIN only once, because a token locks itself after a few wrong PINs.
        """
        if self._pin is not None:
            return
        try:
            pin = secret.shared_secret.decode() or secret.pin
        except UnicodeDecodeError:  # the key of the previous seal, during or after an unfinished `rotate-root`
            pin = secret.pin
        if not pin:
            raise SealedError(f"the root key is in the token {self._token}; enter its PIN with `sixfold kms unseal`")
        self._pin = pin
        try:
            self._call_token("find")
        except RootKeyError:
            self._pin = None
            raise

    def get_shared_secret(self) -> bytes:
        """Returns the PIN of the PKCS#11 token, so that other processes can use the token too.

        Raises SealedError if the PIN has not been entered.
        """
        if self._pin is None:
            raise SealedError(f"the root key is in the token {self._token}; enter its PIN with `sixfold kms unseal`")
        return self._pin.encode()

    def wrap(self, content: bytes, aad: bytes) -> bytes:
        """Encrypts `content` with AES-256-GCM inside the PKCS#11 token. Returns IV, ciphertext and tag, joined."""
        iv = secrets.token_bytes(IV_BYTES)
        return iv + self._call_token("encrypt", iv=iv, data=content, aad=aad)

    def unwrap(self, wrapped: bytes, aad: bytes) -> bytes:
        """Decrypts `wrapped` (IV, ciphertext and tag) with AES-256-GCM in the token."""
        return self._call_token("decrypt", iv=wrapped[:IV_BYTES], data=wrapped[IV_BYTES:], aad=aad)

    def rotate(self, secret: UnsealSecret) -> TokenSeal:
        """Returns a seal with a new root key in the same PKCS#11 token. The method `destroy_key` deletes the old key."""
        return self.new(self._module, self._token, self.get_shared_secret().decode())

    def destroy_key(self) -> None:
        """Deletes the root key in the PKCS #11 token."""
        self._call_token("destroy")

    def _call_token(self, operation: str, **data: bytes) -> bytes:
        login = hashlib.sha256(msgspec.json.encode([self.parameters(), self.get_shared_secret()])).digest()
        if login in _WRONG_PINS:
            raise RootKeyError(
                f"token {self._token}: the PIN is wrong, and this process does not try it again; "
                "enter the current PIN with `sixfold kms unseal`, or restart the process if this PIN is right now"
            )
        request: dict[str, Any] = {
            "do": operation,
            "module": os.environ.get(MODULE, self._module),
            "token": self._token,
            "key": self._key_id,
            "pin": self.get_shared_secret().decode(),
            **{name: base64.b64encode(content).decode() for name, content in data.items()},
        }
        # With `-m`, it would import this package, which takes longer than the call. `-P` hides this module from it.
        command = [sys.executable, "-P", pkcs11_process.__file__]
        try:
            completed = subprocess.run(
                command,
                input=msgspec.json.encode(request),
                capture_output=True,
                timeout=RESPONSE_TIMEOUT_S,
                check=False,
            )
        except subprocess.TimeoutExpired as error:
            raise TokenUnavailableError(
                f"the token {self._token} did not respond within {RESPONSE_TIMEOUT_S:.0f} s; check its connection"
            ) from error
        try:
            response = msgspec.json.decode(completed.stdout, type=dict[str, str])
        except msgspec.MsgspecError as error:
            raise TokenUnavailableError(
                f"the PKCS#11 module {request['module']} crashed (exit code {completed.returncode}); see its own log"
            ) from error
        if response.get("wrong") == "pin":
            _WRONG_PINS.add(login)
            raise RootKeyError(f"token {self._token}: {response['problem']}")
        if problem := response.get("problem"):
            raise TokenUnavailableError(f"token {self._token}: {problem}")
        return base64.b64decode(response.get("data", ""))
