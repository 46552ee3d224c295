"""No plaintext key in any topic, log or file: the whole flow runs, then the raw bytes of everything are searched."""

from __future__ import annotations

import base64
import contextlib
import json
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import botocore.exceptions
import pytest
import structlog
from tests.functions.iam import principals
from tests.functions.kms.local_system import System, running_system
from tests.support import buses

from sixfold_events.types.kms import KeyChanged
from sixfold_functions.kms import key_store
from sixfold_functions.kms.client import KmsError, open_vault
from sixfold_functions.root_key.root_key import load, open_root, path_of

CONTEXT = {"topic": "payments"}


def spellings(secret: bytes) -> Iterator[bytes]:
    """A secret as itself, and as it looks in hex and at each of the three phases of base64."""
    yield secret
    yield secret.hex().encode()
    yield secret.hex().upper().encode()
    for phase in range(3):
        for encode in (base64.b64encode, base64.urlsafe_b64encode):
            whole = encode(bytes(phase) + secret)
            yield whole[(phase * 8 + 5) // 6 : (phase + len(secret)) * 8 // 6]


def leaks(secrets: Iterable[bytes], places: dict[str, bytes]) -> list[str]:
    """Where a secret shows, by the secret's number and the place's name."""
    return [
        f"secret {number} in {name}"
        for number, secret in enumerate(secrets)
        for spelling in set(spellings(secret))
        for name, content in places.items()
        if spelling in content
    ]


def files(folder: Path, *, but: set[Path]) -> dict[str, bytes]:
    """Every file below `folder`, SQLite's write-ahead log and logs included."""
    return {str(path): path.read_bytes() for path in folder.rglob("*") if path.is_file() and path not in but}


async def key_material(system: System) -> list[bytes]:
    domain = (await system.process.resources.get(open_vault)).domain()
    keys = await system.events(KeyChanged)
    return [key_store.unwrap(domain, key, version) for key in keys for version in key.versions]


@pytest.mark.slow
async def test_no_secret_is_in_any_record_file_or_log(place: buses.Place, capfd: pytest.CaptureFixture[str]) -> None:
    secrets: list[bytes] = []
    async with running_system(place) as system:
        await system.issuer()
        await system.role("payments", [{"Effect": "Allow", "Action": "kms:*", "Resource": "*"}])
        await system.key()
        async with system.client(await system.assume("payments", team="risk")) as client:
            for size in (16, 32, 64):
                key = await client.generate_data_key("alias/payments", CONTEXT, number_of_bytes=size)
                assert await client.decrypt(key.ciphertext_blob, CONTEXT) == key.plaintext
                secrets.append(key.plaintext)
                with pytest.raises(KmsError):
                    await client.decrypt(key.ciphertext_blob, {"topic": "other"})
                structlog.get_logger().info("a key was issued", key=key)
            structlog.get_logger().info("of a session", client=client, credentials=client._credentials)
        opened = open_root(system.data_dir)
        secrets += await key_material(system)
        root_key = load(system.data_dir).seal.facts()["key"].encode()
        secrets += [opened.master, *opened.epochs.values(), *(opened.derive(name) for name in ("sts", "session"))]
        secrets += [base64.b64decode(root_key), *system.secrets]
        records = {
            f"{record.topic}:{record.partition}:{record.offset}": b"\0".join(
                [record.key or b"", record.value or b"", *(value or b"" for _, value in record.headers)]
            )
            for topic in await system.bus.topics()
            for record in await system.records(topic)
        }
        while_running = files(place.data_dir, but={path_of(place.data_dir)})
    output = capfd.readouterr()
    after = files(place.data_dir, but={path_of(place.data_dir)})
    assert len(secrets) > 10
    assert any("kms.replies" in name for name in records)
    for places in (records, while_running, after, {"output": (output.out + output.err).encode()}):
        assert leaks(secrets, places) == []
    root_file = {"root": path_of(place.data_dir).read_bytes()}
    assert leaks([base64.b64decode(root_key)], root_file), "the search finds what is there"


def shown(value: Any) -> str:
    return value.hex() if isinstance(value, bytes) else str(value)


@pytest.mark.slow
async def test_no_answer_has_a_keys_material(tmp_path: Path) -> None:
    """Not even the operator, who may make every call, gets it: keys are used where they are."""
    asks = ("describe", "encrypt", "generate", "get", "list", "sign")
    given = {"NumberOfBytes": 32, "KeyPairSpec": "ECC_NIST_P256", "Message": b"m", "Plaintext": b"m"}
    given |= {"MacAlgorithm": "HMAC_SHA_256", "SigningAlgorithm": "ECDSA_SHA_256"}
    usages = {"SYMMETRIC_DEFAULT": "ENCRYPT_DECRYPT", "ECC_NIST_P256": "SIGN_VERIFY", "HMAC_256": "GENERATE_VERIFY_MAC"}
    answers: dict[str, bytes] = {}
    async with running_system(buses.Place("embedded:", tmp_path)) as system:
        kms = await principals.operator(system, "kms")
        for spec, usage in usages.items():
            made = await principals.call(kms.create_key, KeySpec=spec, KeyUsage=usage)
            given["KeyId"] = made["KeyMetadata"]["KeyId"]
            for method, operation in kms.meta.method_to_api_mapping.items():
                shape = kms.meta.service_model.operation_model(operation).input_shape
                asked = {name: given[name] for name in shape.members if name in given}
                if method.startswith(asks) and set(shape.required_members) <= set(asked):
                    with contextlib.suppress(botocore.exceptions.ClientError):  # not every key does everything
                        answer = await principals.call(getattr(kms, method), **asked)
                        answers[f"{method} of {spec}"] = json.dumps(answer, default=shown).encode()
        material = await key_material(system)
    assert {"generate_data_key of SYMMETRIC_DEFAULT", "get_public_key of ECC_NIST_P256"} < set(answers)
    assert len(material) == len(usages)
    assert leaks(material, answers) == []
