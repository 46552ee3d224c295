"""Deletion as shredding: an attacker who has the root key and all that the log ever held cannot get a deleted key back."""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
from pathlib import Path
from typing import Any

import msgspec
import pytest
from tests.cloud.kms import boto_client
from tests.cloud.kms.local_system import CAPABILITIES, System, run_kms
from tests.cloud.kms.test_no_plaintext import find_leaks, read_files
from tests.cloud.kms.test_operations import DOMAIN, NOW_MS, Kms
from tests.support import buses
from tests.support.system import load_quick_functions, run_workers
from tests.support.waiting import eventually

from sixfold.machine import clock as clocks
from sixfold.process import Process
from sixfold.publisher import Publisher
from sixfold_events.types.kms import KeyChanged
from sixfold_events.types.system import ScheduleFired
from sixfold_functions.kms.client import KmsError
from sixfold_functions.kms.crypto import ciphertext
from sixfold_functions.kms.keys import domain_key_rotation, key_store
from sixfold_functions.kms.operations import lifecycle
from sixfold_functions.shared.root_key import file_format, root_key, vault
from sixfold_functions.shared.root_key.file_format import PlaintextHeader
from sixfold_functions.shared.root_key.seals.seal import UnsealSecret

CONTEXT = {"topic": "payments"}
HOUR_S = 3600
DUE_S = 7 * 24 * HOUR_S
WRAPPED = re.compile(rb"\x01\x01\x00{14}", re.DOTALL)
"""How wrapped material starts: version, suite, and the epoch's leading zeros."""


def try_decrypt_all(raw: bytes, keys: list[bytes], contexts: list[dict[str, str]]) -> set[bytes]:
    """Every material that a key opens in these bytes, tried at each place where a blob starts, for each key version."""
    materials = set()
    for start in {match.start() for match in WRAPPED.finditer(raw)}:
        candidate = raw[start : start + ciphertext.HEADER_BYTES + 32 + ciphertext.TAG_BYTES]
        for key in keys:
            for context in contexts:
                with contextlib.suppress(ciphertext.InvalidBlobError):
                    materials.add(ciphertext.unseal(key, candidate, context))
    return materials


def second_process(system: System) -> contextlib.AbstractAsyncContextManager[object]:
    """Another process with the same functions, which takes its share of the partitions."""
    process = Process(
        name="second", data_dir=system.data_dir, registry=system.process.registry, bus=system.bus, clock=system.clock
    )
    return run_workers(process, load_quick_functions(CAPABILITIES))


async def tick(system: System, ahead_s: float) -> None:
    """An hour's timer, at a later time."""
    system.clock.ahead_s = ahead_s
    event = ScheduleFired(function="kms.maintenance", at_ms=clocks.now_ms(system.clock))
    await Publisher(system.bus, source="/test", clock=system.clock).publish(event)


async def get_live_keys(system: System) -> dict[str, KeyChanged]:
    """The keys that are not deleted, by id."""
    store = key_store.KeyStore()
    for event in await system.events(KeyChanged):
        store.apply(event)
    return {key.key_id: key for key in store.iter_keys()}


@pytest.mark.timeout(120)
async def test_a_deleted_key_cannot_be_restored_from_the_log(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Nor from bytes of before the deletion with the current root file. What was not deleted still opens."""
    monkeypatch.setattr(
        vault, "POLL_INTERVAL_S", HOUR_S
    )  # what changes keys must not rest on what was seen a moment ago
    place = buses.BusLocation("embedded:", tmp_path)  # Kafka takes no records of next week, and its files are elsewhere
    async with run_kms(place) as system, second_process(system):
        async with system.client(await system.operator()) as client:
            doomed = (await client.create_key(alias="alias/doomed")).rpartition("/")[2]
            await client.create_key(alias="alias/kept")
            surviving_key = await client.generate_data_key("alias/kept", CONTEXT)
            doomed_key = await client.generate_data_key("alias/doomed", CONTEXT)
        keys = await get_live_keys(system)
        domain = vault.Vault(tmp_path, system.clock).get_domain_keys()
        material = key_store.unwrap(domain, keys[doomed], keys[doomed].current_version)
        contexts = [key_store._build_context(key.key_id, version) for key in keys.values() for version in key.versions]
        raw = [b"".join(read_files(place.data_dir, but=set()).values())]
        raw += [record.value or b"" for record in await system.records("kms.keys")]
        assert try_decrypt_all(b"".join(raw), [domain.key], contexts) >= {material}, "the attack works before"

        aws = await boto_client.operator(system, "local")
        await aws("schedule_key_deletion", KeyId=doomed, PendingWindowInDays=7)

        await tick(system, DUE_S + 1)
        await eventually(lambda: _is_deleted(system, doomed), "the key is deleted")
        assert (await system.wait_for_audit_record("TendKeys"))["userIdentity"]["type"] == "Root"
        await tick(system, DUE_S + HOUR_S)
        await eventually(lambda: _is_rewrapped(system, 2), "what is left is under the next epoch's key")
        assert root_key.open_root(system.data_dir).epochs.keys() == {1, 2}
        await tick(system, DUE_S + 2 * HOUR_S)
        await eventually(lambda: root_key.read_status(system.data_dir).shredded_ms, "the old epoch's key is destroyed")
        assert system.clock.ahead_s - DUE_S < domain_key_rotation.BOUND_HOURS * HOUR_S

        async with system.client(await system.operator()) as client:
            assert await client.decrypt(surviving_key.ciphertext_blob, CONTEXT) == surviving_key.plaintext
            with pytest.raises(KmsError):
                await client.decrypt(doomed_key.ciphertext_blob, CONTEXT)
        raw.append(b"".join(read_files(place.data_dir, but=set()).values()))
        raw += [record.value or b"" for record in await system.records("kms.keys")]
        root = root_key.open_root(system.data_dir)
        seal = root_key.load(system.data_dir).seal
        seal.open(UnsealSecret())
        everything = b"".join([*raw[1:], doomed_key.ciphertext_blob])
        derived = [root.derive(name) for name in ("sts", "session", "domain 1")]
        available_keys = [seal.get_shared_secret(), root.master, *root.epochs.values(), *derived]
        materials = try_decrypt_all(everything, available_keys, contexts)
        assert materials, "survivors do open"
        assert material not in materials
        assert domain.key not in available_keys
        # The first bytes were taken while the old root file was there; all others are what is there now.
        assert find_leaks([material, domain.key, doomed_key.plaintext], {"all": everything}) == []
        assert find_leaks([material, doomed_key.plaintext], {"before": raw[0]}) == []
        assert try_decrypt_all(raw[0], available_keys, contexts) & {material} == set()


async def _is_deleted(system: System, key_id: str) -> bool:
    return key_id not in await get_live_keys(system)


async def _is_rewrapped(system: System, epoch: int) -> bool:
    keys = (await get_live_keys(system)).values()
    return all(key_store.parse_epoch(wrapped) == epoch for key in keys for wrapped in key.versions.values())


def _rotation_state(**changes: Any) -> domain_key_rotation.RotationState:
    state = domain_key_rotation.RotationState(0, 0, NOW_MS, 0)._replace(**changes)
    return state._replace(cutoff_ms=state.now_ms - domain_key_rotation.GRACE_MS)


def test_epoch_starts_after_a_deletion_and_the_old_one_ends_when_unused() -> None:
    """None starts while an earlier one lives, none ends within the grace."""
    root = file_format.new(os.urandom)
    clear = PlaintextHeader()
    new_key = bytes(32)
    assert domain_key_rotation.compute_next_rotation_step(root, clear, _rotation_state(), new_key) == (root, clear)
    started, after = domain_key_rotation.compute_next_rotation_step(root, clear, _rotation_state(lost_epoch=1), new_key)
    assert (started.epochs, after.epoch, after.epoch_since_ms) == ({**root.epochs, 2: new_key}, 2, NOW_MS)
    for early in (
        _rotation_state(lost_epoch=1),
        _rotation_state(lost_epoch=2, now_ms=NOW_MS + domain_key_rotation.GRACE_MS - 1),
    ):
        assert domain_key_rotation.compute_next_rotation_step(started, after, early, b"") == (started, after)
    later = _rotation_state(lost_epoch=2, now_ms=NOW_MS + domain_key_rotation.GRACE_MS)
    assert domain_key_rotation.compute_next_rotation_step(started, after, later._replace(stale=1), b"") == (
        started,
        after,
    )
    alone, end = domain_key_rotation.compute_next_rotation_step(started, after, later, b"")
    assert (alone.epochs, end.shredded_ms) == ({2: new_key}, later.now_ms)
    assert domain_key_rotation.compute_next_rotation_step(alone, end, later, new_key)[0].epochs.keys() == {2, 3}
    assert domain_key_rotation.compute_next_rotation_step(alone, end, later._replace(lost_epoch=1), new_key) == (
        alone,
        end,
    )


def test_material_is_rewrapped_once_and_undecryptable_material_is_skipped() -> None:
    kms = Kms()
    key_id = kms.key()
    kms("RotateKeyOnDemand", KeyId=key_id)
    rotated = kms.store.get_region(kms.region).keys[key_id]
    first, current = rotated.versions
    key = msgspec.structs.replace(rotated, versions={**rotated.versions, "cc": rotated.versions[first]})
    second = DOMAIN._replace(key=b"2" * 32, epoch=2, older={1: DOMAIN.key})
    assert domain_key_rotation.find_stale_keys([key], DOMAIN) == []
    assert domain_key_rotation.find_stale_keys([key], second) == [key]
    after = domain_key_rotation.rewrap(key, second, os.urandom)
    assert [key_store.parse_epoch(wrapped) for wrapped in after.versions.values()] == [2, 2, 1]
    assert domain_key_rotation.find_stale_keys([after], second) == []
    assert key_store.unwrap(second._replace(older={}), after, current) == key_store.unwrap(DOMAIN, key, current)
    for domain, unreadable in ((second._replace(older={}), key), (second._replace(epoch=3), after)):
        with pytest.raises(ciphertext.InvalidBlobError):
            key_store.unwrap(domain, unreadable, first)


async def test_two_processes_start_only_one_epoch(tmp_path: Path) -> None:
    root_key.ensure(tmp_path)
    root = root_key.open_root(tmp_path)
    kms = Kms()
    kms.store.apply(lifecycle.build_tombstone(kms.stored_key(), NOW_MS, DOMAIN.epoch))
    domain = file_format.DomainKeys(root.epochs[1], root.id)
    headers = await asyncio.gather(
        *(
            domain_key_rotation.advance_rotation(tmp_path, kms.store, domain, now_ms=NOW_MS, cutoff_ms=0)
            for _ in range(2)
        )
    )
    assert [header.epoch for header in headers] == [2, 2]
    assert root_key.open_root(tmp_path).epochs.keys() == {1, 2}
