"""Process that loads a PKCS#11 module and handles one request, from stdin to stdout."""

from __future__ import annotations

import base64
import binascii
import sys
from collections.abc import Mapping
from typing import Any

import msgspec

LABEL = "sixfold-root"
TAG_BITS = 128


def handle(request: Mapping[str, str]) -> dict[str, str]:
    """Performs one operation on a key in a PKCS#11 token: generates, finds, uses or destroys the key.

    The entry "do" of `request` names the operation. Returns `{"data": result in base64}`, or `{"problem": message}`
    after an error. If the error is a wrong PIN, the result also has the entry "wrong".
    """
    try:
        import pkcs11  # optional dependency (extra `hsm`)
    except ImportError:
        return {"problem": "the PKCS#11 bindings are missing: pip install 'sixfold[hsm]'"}
    try:
        token = pkcs11.lib(request["module"]).get_token(token_label=request["token"])
        with token.open(rw=request["do"] in ("generate", "destroy"), user_pin=request["pin"]) as session:
            return {"data": base64.b64encode(_run_operation(pkcs11, session, request)).decode()}
    except pkcs11.exceptions.NoSuchToken:
        return {"problem": "there is no such token; list the tokens with `pkcs11-tool --list-slots`"}
    except pkcs11.exceptions.NoSuchKey:
        return {"problem": f"it has no key with the id {request['key']}; restore the token from its backup"}
    except pkcs11.exceptions.PinIncorrect, pkcs11.exceptions.PinInvalid, pkcs11.exceptions.PinLenRange:
        return {
            "problem": "the PIN is wrong. It was tried only once, because tokens lock themselves after a few attempts",
            "wrong": "pin",
        }
    except pkcs11.exceptions.PinLocked:
        return {"problem": "its PIN is locked; its security officer can set a new one"}
    except (pkcs11.exceptions.PKCS11Error, RuntimeError, OSError, KeyError, binascii.Error) as error:
        if request.get("do") == "decrypt" and isinstance(error, pkcs11.exceptions.PKCS11Error):
            return {"problem": f"its key cannot decrypt the file, or the file was changed ({type(error).__name__})"}
        return {"problem": f"{type(error).__name__} {error}".strip()}


def _run_operation(pkcs11: Any, session: Any, request: Mapping[str, str]) -> bytes:
    key_id = bytes.fromhex(request["key"])
    if request["do"] == "generate":
        session.generate_key(
            pkcs11.KeyType.AES,
            256,
            id=key_id,
            label=LABEL,
            store=True,
            capabilities=pkcs11.MechanismFlag.ENCRYPT | pkcs11.MechanismFlag.DECRYPT,
            template={
                pkcs11.Attribute.SENSITIVE: True,
                pkcs11.Attribute.EXTRACTABLE: False,
                pkcs11.Attribute.PRIVATE: True,
            },
        )
        return b""
    key = session.get_key(object_class=pkcs11.ObjectClass.SECRET_KEY, id=key_id)
    if key[pkcs11.Attribute.EXTRACTABLE] or not key[pkcs11.Attribute.SENSITIVE]:
        raise RuntimeError("its key is extractable; a root key must be sensitive and not extractable")
    match request["do"]:
        case "encrypt" | "decrypt":
            iv, data, aad = (base64.b64decode(request[name]) for name in ("iv", "data", "aad"))
            parameters = pkcs11.GCMParams(iv, aad, TAG_BITS)
            run = key.encrypt if request["do"] == "encrypt" else key.decrypt
            return bytes(run(data, mechanism=pkcs11.Mechanism.AES_GCM, mechanism_param=parameters))
        case "destroy":
            key.destroy()
    return b""


if __name__ == "__main__":
    sys.stdout.buffer.write(msgspec.json.encode(handle(msgspec.json.decode(sys.stdin.buffer.read()))))
