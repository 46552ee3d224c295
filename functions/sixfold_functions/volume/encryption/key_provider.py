"""Gets data keys from KMS, for a volume or a database."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

import structlog

from sixfold.bus.base import Bus, BusUnavailableError
from sixfold.concurrency.backoff import Backoff
from sixfold.machine.clock import Clock
from sixfold_functions.volume.encryption.settings import KeySettings
from sixfold_functions.volume.errors import KeyServiceUnavailableError

RETRY_S = 0.5
"""Delay before KMS is asked again after it was unavailable; doubled each time."""
RETRY_MAX_S = 10.0


@dataclass(frozen=True)
class DataKey:
    """A new data key from KMS."""

    kms_key: str
    """ARN of the KMS key that wraps it."""
    blob: bytes
    """The wrapped data key. Only this form is stored."""
    plaintext: bytes = field(repr=False)


class KeyProvider:
    """Requests the data keys of one owner from KMS. Messages call the owner `label`.

    `context` is the KMS encryption context of each data key, so that a policy can allow the keys of one owner only.
    Both methods raise KeyServiceUnavailableError and KeyAccessDeniedError.
    """

    def __init__(self, bus: Bus, clock: Clock, settings: KeySettings, *, label: str, context: dict[str, str]) -> None:
        self._bus = bus
        self._clock = clock
        self._settings = settings
        self._label = label
        self._context = context

    async def decrypt(self, blob: bytes) -> bytes:
        """Returns the plaintext of the wrapped data key `blob`."""
        # The clients of KMS and the gateway take nine megabytes, which an unencrypted volume does not need.
        from sixfold_functions.volume.encryption import kms_session

        async with kms_session.open_client(self._bus, self._clock, self._settings, self._label) as kms:
            return await kms.decrypt(blob, self._context)

    async def generate(self, kms_key: str) -> DataKey:
        """Creates a data key under `kms_key`, which is an id, an ARN or an alias."""
        from sixfold_functions.volume.encryption import kms_session

        async with kms_session.open_client(self._bus, self._clock, self._settings, self._label) as kms:
            response = await kms.generate_data_key(kms_key, self._context)
        log = structlog.get_logger().bind(**self._context)
        log.info("data key created", action="volume.key.created", kms_key=response.key_id)
        return DataKey(response.key_id, response.ciphertext_blob, response.plaintext)


async def wait_for_kms[T](clock: Clock, operation: Callable[[], Awaitable[T]]) -> T:
    """Returns the result of `operation`. Repeats it, and logs that, while KMS or the bus is unavailable."""
    backoff = None
    while True:
        try:
            return await operation()
        except (KeyServiceUnavailableError, BusUnavailableError) as error:
            backoff = backoff or Backoff(RETRY_S, RETRY_MAX_S)
            wait_s = backoff.next_delay_s()
            structlog.get_logger().warning(
                "KMS is unavailable; retrying",
                action="volume.key.waiting",
                error=str(error),
                tries=backoff.failures,
                next_try_s=wait_s,
            )
            await clock.sleep(wait_s)
