"""Encrypted fields of events: encrypted before publishing, decrypted after reading.

Format of a field, version 1:  `1 | length of the blob, 16 bits | blob | nonce 12 | AES-256-GCM of the value as JSON`.

The blob is the data key, encrypted by KMS. KMS decrypts it for callers whose permissions allow the field's encryption
context: event type, topic and declared labels. The field's name is authenticated, so a value cannot be moved to another
field. One data key is used for many events, within the limits of the KMS client's cache.

Without permission, reading fails with `FieldUnreadableError`, as in Confluent's client-side field encryption. A
function can instead keep the field encrypted (`on_decrypt_error="keep"`).
"""

from __future__ import annotations

import functools
import os
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any, Protocol

import msgspec

from sixfold import capability, errors
from sixfold.declaration import filters
from sixfold.machine import extras
from sixfold_events import EncryptedValue, Event, Field
from sixfold_events.classes import models
from sixfold_events.classes.event import get_encrypted_fields
from sixfold_events.errors import EventDataError
from sixfold_events.formats import json_format

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM

    from sixfold.declaration.functions import AnyFunction
    from sixfold.process import Process

VERSION = 1
_NONCE_BYTES = 12
_TAG_BYTES = 16


class KeyRejectedError(errors.PermanentError):
    """KMS denied the request. `code` is its error code."""

    def __init__(self, message: str, code: str) -> None:
        super().__init__(message)
        self.code = code


class KeyServiceUnavailableError(errors.TemporaryError):
    """KMS does not respond, or this process has no keys. A later attempt may succeed."""


class FieldUnreadableError(errors.PermanentError):
    """An encrypted field cannot be decrypted.

    Retries do not help. Redriving the dead letter may succeed after the permission was granted.
    """

    def __init__(self, message: str, event_type: str, field: str, code: str) -> None:
        super().__init__(message)
        self.event_type = event_type
        self.field = field
        self.code = code
        """Error code of KMS, for example `AccessDeniedException`; `Tampered` if the ciphertext was changed."""


class FieldKeys(Protocol):
    """Creates and decrypts data keys with the permissions of this process.

    Creating and decrypting can both raise KeyRejectedError and KeyServiceUnavailableError.
    """

    async def get_encryption_key(self, key_id: str, context: Mapping[str, str], size_bytes: int) -> tuple[bytes, bytes]:
        """Returns a data key of 32 bytes for one value of `size_bytes`, as (plain key, encrypted key).

        The data key is encrypted with the KMS key `key_id` and the encryption context `context`.
        """

    async def get_decryption_key(self, blob: bytes, context: Mapping[str, str]) -> bytes:
        """Returns the data key that is encrypted in `blob`."""


def _create_cipher(key: bytes) -> AESGCM:
    """Returns AES-GCM with `key`. Raises MissingExtraError, because the core has no cryptography."""
    extras.require("services", "an encrypted field")
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM

    return AESGCM(key)


class FieldEncryptor:
    """Encrypts and decrypts the encrypted fields of events. Events without such fields are not changed."""

    def __init__(self, keys: FieldKeys) -> None:
        self._keys = keys

    async def encrypt[E: Event](self, event: E) -> E:
        """Returns `event` with its fields encrypted. An `EncryptedValue` is not encrypted again.

        Raises EventDataError if such a field has a value of another type than the declared one.
        """
        changes: dict[str, EncryptedValue] = {}
        for name, field in get_encrypted_fields(type(event)).items():
            value = getattr(event, name)
            if not isinstance(value, EncryptedValue):
                changes[name] = await self._encrypt_field(type(event), name, field, value)
        return msgspec.structs.replace(event, **changes) if changes else event

    async def decrypt[E: Event](self, event: E, *, keep_undecryptable: bool = False) -> E:
        """Returns `event` with its fields decrypted.

        Raises FieldUnreadableError if a field was tampered with, or if this process may not use a field's key. In the
        second case, `keep_undecryptable=True` leaves the field as an `EncryptedValue` instead. Also raises
        KeyServiceUnavailableError.
        """
        changes: dict[str, Any] = {}
        for name, field in get_encrypted_fields(type(event)).items():
            value = getattr(event, name)
            if isinstance(value, EncryptedValue):
                try:
                    changes[name] = await self._decrypt_field(type(event), name, field, value.encrypted)
                except KeyRejectedError as rejection:
                    if not keep_undecryptable:
                        text = f"{_describe_field(type(event), name)} cannot be decrypted: {rejection}"
                        raise FieldUnreadableError(text, event.__event__.type, name, rejection.code) from rejection
        return msgspec.structs.replace(event, **changes) if changes else event

    async def _encrypt_field(self, cls: type[Event], name: str, field: Field, value: Any) -> EncryptedValue:
        try:
            text = _get_field_codec(cls, name).encode(value)
        except msgspec.ValidationError, TypeError, ValueError:
            # The error may quote the value.
            raise EventDataError("expected a value of its declared type, found another", field=name) from None
        key, blob = await self._keys.get_encryption_key(field.key, field.context(cls), len(text))
        head = bytes([VERSION]) + len(blob).to_bytes(2, "big") + blob
        nonce = os.urandom(_NONCE_BYTES)
        return EncryptedValue(
            head + nonce + _create_cipher(key).encrypt(nonce, text, _build_associated_data(cls, name, head))
        )

    async def _decrypt_field(self, cls: type[Event], name: str, field: Field, data: bytes) -> Any:
        info = _get_field_info(cls, name)
        if not data:  # the event was written without this field: use the type's default
            if info.get_default is None:
                raise _tampered_error(cls, name, "no value")
            return info.get_default()
        start = 3 + int.from_bytes(data[1:3], "big")
        if data[0] != VERSION or len(data) < start + _NONCE_BYTES + _TAG_BYTES:
            raise _tampered_error(cls, name, f"{len(data)} bytes that are not an encrypted field of version {VERSION}")
        key = await self._keys.get_decryption_key(data[3:start], field.context(cls))
        nonce = data[start : start + _NONCE_BYTES]
        text = data[start + _NONCE_BYTES :]
        cipher = _create_cipher(key)
        from cryptography.exceptions import InvalidTag

        try:
            plaintext = cipher.decrypt(nonce, text, _build_associated_data(cls, name, data[:start]))
            return _get_field_codec(cls, name).decode(plaintext)
        except InvalidTag as error:
            raise _tampered_error(cls, name, "ciphertext of another field, or changed ciphertext") from error
        except msgspec.ValidationError:
            # The value must not leak, and neither must the error, which may quote it.
            raise _tampered_error(cls, name, "a value of another type") from None


class RedactingEncryptor(FieldEncryptor):
    """An encryptor for replays: it decrypts as usual, but empties a field instead of encrypting it.

    Ciphertexts differ in each run. With empty fields, the outputs of two runs can be compared.
    """

    async def encrypt[E: Event](self, event: E) -> E:
        return redact(event)


class NoKeys:
    """A placeholder for a process that has no keys for encrypted fields.

    Encryption and decryption both raise KeyServiceUnavailableError.
    """

    async def get_encryption_key(self, key_id: str, context: Mapping[str, str], size_bytes: int) -> tuple[bytes, bytes]:
        raise KeyServiceUnavailableError("this process has no keys for encrypted fields")

    async def get_decryption_key(self, blob: bytes, context: Mapping[str, str]) -> bytes:
        raise KeyServiceUnavailableError("this process has no keys for encrypted fields")


def redact[E: Event](event: E) -> E:
    """Returns `event` with an empty value in each encrypted field.

    Encrypting the same value twice gives different ciphertexts, so they cannot be compared.
    """
    fields = get_encrypted_fields(type(event))
    return msgspec.structs.replace(event, **dict.fromkeys(fields, EncryptedValue(b""))) if fields else event


def has_encrypted_fields(types: Iterable[type[Event]]) -> bool:
    """Whether any of these event types has encrypted fields."""
    return any(get_encrypted_fields(cls) for cls in types)


def get_key_topics() -> tuple[str, str] | None:
    """Returns the names of the topic for key requests to KMS and of the topic for its replies.

    Returns None if no installed capability provides keys for encrypted fields.
    """
    return next(
        (provider.field_topics for provider in capability.discover() if provider.field_topics is not None), None
    )


def emits_encrypted_fields(function: AnyFunction) -> bool:
    """Whether an event that `function` emits or replies with can have encrypted fields.

    Raises DeclarationError if the function is `cpu_bound` and consumes or publishes such events, or if its filter tests
    an encrypted field.
    """
    for cls in function.on:
        for name in get_encrypted_fields(cls):
            if _get_field_info(cls, name).encode_name in filters.collect_event_fields(function.filter):
                raise errors.DeclarationError(
                    f"{function.name}: a filter cannot read the encrypted field {name}; test it in the handler"
                )
    emits_encrypted = has_encrypted_fields((*function.emits, *function.replies))
    if emits_encrypted or has_encrypted_fields(function.on):
        extras.require("services", f"an encrypted field of {function.name}")
    if function.cpu_bound and (emits_encrypted or has_encrypted_fields(function.on)):
        raise errors.DeclarationError(
            f"{function.name}: cpu_bound=True does not support encrypted fields; decrypt them in another function"
        )
    return emits_encrypted


async def open_encryptor(process: Process) -> FieldEncryptor:
    """Opens the process's encryptor. Pass this function to `process.resources.get`."""
    return FieldEncryptor(await open_keys(process))


async def open_keys(process: Process) -> FieldKeys:
    """Opens the source of keys for encrypted event fields. Raises UsageError if no capability provides one."""
    for provider in capability.discover():
        if provider.field_keys is not None:
            extras.require(provider.extra, "an encrypted field")
            keys: FieldKeys = await process.resources.get(capability.resolve(provider.field_keys))
            return keys
    raise errors.UsageError("no installed capability provides keys for encrypted fields; install sixfold's own")


async def encrypt[E: Event](process: Process, event: E) -> E:
    """Returns `event` with its fields encrypted. Raises KeyRejectedError and KeyServiceUnavailableError."""
    if not get_encrypted_fields(type(event)):
        return event
    return await (await process.resources.get(open_encryptor)).encrypt(event)


async def decrypt(process: Process, function: AnyFunction, event: Event) -> Event:
    """Returns `event` with its fields decrypted.

    If this process may not decrypt a field, the function's option `on_decrypt_error` decides whether the field stays
    encrypted or an error is raised. Raises the errors of `FieldEncryptor.decrypt`.
    """
    if not get_encrypted_fields(type(event)):
        return event
    encryptor = await process.resources.get(open_encryptor)
    return await encryptor.decrypt(event, keep_undecryptable=function.on_decrypt_error == "keep")


@functools.cache
def _get_field_info(cls: type[Event], name: str) -> models.FieldInfo:
    return next(info for info in models.list_fields(cls) if info.name == name)


@functools.cache
def _get_field_codec(cls: type[Event], name: str) -> json_format.ValueCodec:
    return json_format.ValueCodec(_get_field_info(cls, name).type)


def _build_associated_data(cls: type[Event], name: str, head: bytes) -> bytes:
    return b"sixfold field\0" + cls.__event__.type.encode() + b"\0" + name.encode() + b"\0" + head


def _tampered_error(cls: type[Event], name: str, description: str) -> FieldUnreadableError:
    return FieldUnreadableError(
        f"{_describe_field(cls, name)}: found {description}", cls.__event__.type, name, "Tampered"
    )


def _describe_field(cls: type[Event], name: str) -> str:
    return f"{cls.__event__.type}: the encrypted field {name}"
