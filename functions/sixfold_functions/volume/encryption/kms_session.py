"""KMS client for a volume or a database, with a session of a role or of the operator.

Importing this module takes about 15 MB of memory. So `key_provider.py` imports it only when a data key is needed, and
an unencrypted volume never does.
"""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator

import httpx

from sixfold import errors
from sixfold.bus.base import Bus, BusError
from sixfold.files import system_file
from sixfold.machine.clock import Clock
from sixfold_functions.iam.client import (
    Credentials,
    StsError,
    TokenFileError,
    open_session,
)
from sixfold_functions.kms import client as kms
from sixfold_functions.volume.encryption.settings import KeySettings
from sixfold_functions.volume.errors import KeyAccessDeniedError, KeyServiceUnavailableError

RESPONSE_TIMEOUT_S = 10.0
"""Timeout of a request. KMS normally replies within milliseconds."""
SESSION_S = 900
"""Duration of a session: the shortest possible one. Each client creates a new session."""
_TRANSIENT_ERROR_CODES = ("KMSInternalException", "ThrottlingException", "InternalFailure", "ServiceUnavailable")
"""Error codes that do not depend on the request, so that a retry can help."""
_UNUSABLE = "enable the key or cancel its deletion (EnableKey, CancelKeyDeletion, with any AWS KMS client)"
_REMEDIES = {
    "DisabledException": _UNUSABLE,
    "KMSInvalidStateException": _UNUSABLE,
    "InvalidCiphertextException": "the wrapped key is damaged, or is from another KMS; restore the KMS that made it",
}
_NO_KEY = (
    "create the key (sixfold kms create-key --alias alias/volume), or allow the role to use it "
    "(kms:GenerateDataKey, kms:Decrypt)"
)


@contextlib.asynccontextmanager
async def open_client(bus: Bus, clock: Clock, settings: KeySettings, label: str) -> AsyncIterator[kms.KmsClient]:
    """Opens a KMS client for the duration of a `with` block. `label` names the caller in error messages.

    Errors of KMS, also those inside the block, are raised as KeyServiceUnavailableError or KeyAccessDeniedError.
    """
    try:
        session = await _create_session(clock, settings, label, RESPONSE_TIMEOUT_S + bus.failover_s)
        async with kms.KmsClient(bus, session, clock=clock, timeout_s=RESPONSE_TIMEOUT_S) as kms_client:
            yield kms_client
    except (kms.ReplyTimeoutError, BusError, httpx.TransportError) as error:
        raise _unavailable_error(label, error) from error
    except (kms.KmsError, StsError) as error:
        if error.code in _TRANSIENT_ERROR_CODES or error.code.startswith("HTTP 5"):
            raise _unavailable_error(label, error) from error
        remedy = _REMEDIES.get(error.code, _NO_KEY)
        raise KeyAccessDeniedError(f"{label}: KMS denied access to a data key ({error}); {remedy}") from error
    except errors.UsageError as error:
        raise KeyAccessDeniedError(f"{label}: cannot request a data key: {error}") from error


def _unavailable_error(label: str, error: Exception) -> KeyServiceUnavailableError:
    return KeyServiceUnavailableError(
        f"{label}: KMS does not respond ({str(error) or type(error).__name__}); check that its functions and the "
        "gateway are running (sixfold status) and that it is unsealed (sixfold kms status)"
    )


async def _create_session(clock: Clock, settings: KeySettings, label: str, timeout_s: float) -> Credentials:
    data_dir, _ = system_file.locate(settings.data_dir, "")
    try:
        return await open_session(
            data_dir,
            url=settings.gateway_url,
            role=settings.role,
            token_file=settings.token_file,
            duration_s=SESSION_S,
            timeout_s=timeout_s,
            clock=clock,
        )
    except system_file.NoGatewayError as error:
        raise KeyServiceUnavailableError(
            f"{label}: no gateway runs on {data_dir}, but a data key needs a session that a gateway "
            "issues; start one with sixfold up, or set its URL: SIXFOLD_GATEWAY_URL=https://HOST:6480"
        ) from error
    except TokenFileError as error:
        raise KeyAccessDeniedError(
            f"{label}: {error}; --kms-token-file must name the web identity token of the role that requests data keys"
        ) from error
