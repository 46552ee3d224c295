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
from tests.cloud.iam import principals
from tests.cloud.kms.local_system import System, run_kms
from tests.support import buses

from sixfold_events.types.kms import KeyChanged
from sixfold_functions.kms.client import KmsError
from sixfold_functions.kms.keys import key_store
from sixfold_functions.shared.root_key.root_key import get_file_path, load, open_root
from sixfold_functions.shared.root_key.vault import open_vault

CONTEXT = {"topic": "payments"}


def spellings(secret: bytes) -> Iterator[bytes]:
    """A secret as itself, and as it looks in hex and at each of the three phases of base64."""
    yield secret
    yield secret.hex().encode()
    yield secret.hex().upper().encode()
    for phase in range(3):
        for encode in (base64.b64encode, base64.urlsafe_b64encode):
            encoded = encode(bytes(phase) + secret)
            yield encoded[(phase * 8 + 5) // 6 : (phase + len(secret)) * 8 // 6]


def find_leaks(secrets: Iterable[bytes], places: dict[str, bytes]) -> list[str]:
    """Where a secret shows, by the secret's number and the place's name."""
    return [
        f"secret {number} in {name}"
        for number, secret in enumerate(secrets)
        for spelling in set(spellings(secret))
        for name, content in places.items()
        if spelling in content
    ]


def read_files(directory: Path, *, but: set[Path]) -> dict[str, bytes]:
    """Every file below `directory`, SQLite's write-ahead log and logs included."""
    return {str(path): path.read_bytes() for path in directory.rglob("*") if path.is_file() and path not in but}


async def key_material(system: System) -> list[bytes]:
    domain = (await system.process.resources.get(open_vault)).get_domain_keys()
    keys = await system.events(KeyChanged)
    return [key_store.unwrap(domain, key, version) for key in keys for version in key.versions]


@pytest.mark.slow
@pytest.mark.integrity
async def test_no_secret_is_in_any_record_file_or_log(
    bus_location: buses.BusLocation, capfd: pytest.CaptureFixture[str]
) -> None:
    secrets: list[bytes] = []
    async with run_kms(bus_location) as system:
        await system.create_issuer()
        await system.put_role("payments", [{"Effect": "Allow", "Action": "kms:*", "Resource": "*"}])
        await system.create_key()
        async with system.client(await system.assume("payments", team="risk")) as client:
            for size in (16, 32, 64):
                key = await client.generate_data_key("alias/payments", CONTEXT, number_of_bytes=size)
                assert await client.decrypt(key.ciphertext_blob, CONTEXT) == key.plaintext
                secrets.append(key.plaintext)
                with pytest.raises(KmsError):
                    await client.decrypt(key.ciphertext_blob, {"topic": "other"})
                structlog.get_logger().info("a key was issued", key=key)
            structlog.get_logger().info("of a session", client=client, credentials=client._credentials)
        root = open_root(system.data_dir)
        secrets += await key_material(system)
        root_key = load(system.data_dir).seal.parameters()["key"].encode()
        secrets += [root.master, *root.epochs.values(), *(root.derive(name) for name in ("sts", "session"))]
        secrets += [base64.b64decode(root_key), *system.secrets]
        records = {
            f"{record.topic}:{record.partition}:{record.offset}": b"\0".join(
                [record.key or b"", record.value or b"", *(value or b"" for _, value in record.headers)]
            )
            for topic in await system.bus.topics()
            for record in await system.records(topic)
        }
        while_running = read_files(bus_location.data_dir, but={get_file_path(bus_location.data_dir)})
    output = capfd.readouterr()
    after = read_files(bus_location.data_dir, but={get_file_path(bus_location.data_dir)})
    assert len(secrets) > 10
    assert any("kms.replies" in name for name in records)
    for places in (records, while_running, after, {"output": (output.out + output.err).encode()}):
        assert find_leaks(secrets, places) == []
    root_file = {"root": get_file_path(bus_location.data_dir).read_bytes()}
    assert find_leaks([base64.b64decode(root_key)], root_file), "the search finds what is there"


def to_text(value: Any) -> str:
    return value.hex() if isinstance(value, bytes) else str(value)


@pytest.mark.slow
@pytest.mark.integrity
async def test_no_response_contains_key_material(tmp_path: Path) -> None:
    """Not even the operator, who may make every call, gets it: keys are used where they are."""
    prefixes = ("describe", "encrypt", "generate", "get", "list", "sign")
    values = {"NumberOfBytes": 32, "KeyPairSpec": "ECC_NIST_P256", "Message": b"m", "Plaintext": b"m"}
    values |= {"MacAlgorithm": "HMAC_SHA_256", "SigningAlgorithm": "ECDSA_SHA_256"}
    usages = {"SYMMETRIC_DEFAULT": "ENCRYPT_DECRYPT", "ECC_NIST_P256": "SIGN_VERIFY", "HMAC_256": "GENERATE_VERIFY_MAC"}
    responses: dict[str, bytes] = {}
    async with run_kms(buses.BusLocation("embedded:", tmp_path)) as system:
        kms = await principals.operator(system, "kms")
        for spec, usage in usages.items():
            created = await principals.call(kms.create_key, KeySpec=spec, KeyUsage=usage)
            values["KeyId"] = created["KeyMetadata"]["KeyId"]
            for method, operation in kms.meta.method_to_api_mapping.items():
                shape = kms.meta.service_model.operation_model(operation).input_shape
                parameters = {name: values[name] for name in shape.members if name in values}
                if method.startswith(prefixes) and set(shape.required_members) <= set(parameters):
                    with contextlib.suppress(botocore.exceptions.ClientError):  # not every key does everything
                        response = await principals.call(getattr(kms, method), **parameters)
                        responses[f"{method} of {spec}"] = json.dumps(response, default=to_text).encode()
        material = await key_material(system)
    assert {"generate_data_key of SYMMETRIC_DEFAULT", "get_public_key of ECC_NIST_P256"} < set(responses)
    assert len(material) == len(usages)
    assert find_leaks(material, responses) == []
