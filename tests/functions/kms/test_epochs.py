"""Deletion as shredding: whoever has the root key and all that the log ever held cannot get a deleted key back."""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
from pathlib import Path
from typing import Any

import msgspec
import pytest
from tests.functions.kms import boto_client
from tests.functions.kms.local_system import System, quick_functions, running_system, working
from tests.functions.kms.test_no_plaintext import files, leaks
from tests.functions.kms.test_operations import DOMAIN, NOW_MS, Kms
from tests.support import buses
from tests.support.waiting import eventually

from sixfold import clock as clocks
from sixfold.process import Process
from sixfold.publisher import Publisher
from sixfold_events.types.kms import KeyChanged
from sixfold_events.types.system import ScheduleFired
from sixfold_functions.kms import epochs, key_store
from sixfold_functions.kms.client import KmsError
from sixfold_functions.kms.crypto import ciphertext
from sixfold_functions.kms.operations import lifecycle
from sixfold_functions.root_key import file_format, root_key, vault
from sixfold_functions.root_key.file_format import Clear
from sixfold_functions.root_key.seals.seal import UnsealSecret

CONTEXT = {"topic": "payments"}
HOUR_S = 3600
DUE_S = 7 * 24 * HOUR_S
WRAPPED = re.compile(rb"\x01\x01\x00{14}", re.DOTALL)
"""How wrapped material begins: version, suite, and the epoch's leading zeros."""


def opens(raw: bytes, keys: list[bytes], places: list[dict[str, str]]) -> set[bytes]:
    """Every material that a key opens in these bytes, tried at each place where a blob begins, for each key version."""
    found = set()
    for start in {match.start() for match in WRAPPED.finditer(raw)}:
        candidate = raw[start : start + ciphertext.HEADER_BYTES + 32 + ciphertext.TAG_BYTES]
        for key in keys:
            for place in places:
                with contextlib.suppress(ciphertext.InvalidBlobError):
                    found.add(ciphertext.unseal(key, candidate, place))
    return found


def second_process(system: System) -> contextlib.AbstractAsyncContextManager[None]:
    """Another process with the same functions, which takes its share of the partitions."""
    process = Process(
        name="second", data_dir=system.data_dir, registry=system.process.registry, bus=system.bus, clock=system.clock
    )
    return working(process, quick_functions())


async def tick(system: System, ahead_s: float) -> None:
    """An hour's timer, at a later time."""
    system.clock.ahead_s = ahead_s
    event = ScheduleFired(function="kms.maintenance", at_ms=clocks.now_ms(system.clock))
    await Publisher(system.bus, source="/test", clock=system.clock).publish(event)


async def living(system: System) -> dict[str, KeyChanged]:
    """The keys that are not deleted, by id."""
    ring = key_store.KeyStore()
    for event in await system.events(KeyChanged):
        ring.apply(event)
    return {each.key_id: each for each in ring.every_key()}


@pytest.mark.timeout(120)
async def test_a_deleted_key_cannot_be_restored_from_the_log(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Nor from bytes of before the deletion with the current root file. What was not deleted still opens."""
    monkeypatch.setattr(vault, "LOOK_S", HOUR_S)  # what changes keys must not rest on what was seen a moment ago
    place = buses.Place("embedded:", tmp_path)  # Kafka takes no records of next week, and its files are elsewhere
    async with running_system(place) as system, second_process(system):
        async with system.client(await system.operator()) as client:
            doomed = (await client.create_key(alias="alias/doomed")).rpartition("/")[2]
            await client.create_key(alias="alias/kept")
            kept = await client.generate_data_key("alias/kept", CONTEXT)
            lost = await client.generate_data_key("alias/doomed", CONTEXT)
        keys, domain = await living(system), vault.Vault(tmp_path, system.clock).domain()
        material = key_store.unwrap(domain, keys[doomed], keys[doomed].current_version)
        places = [key_store._context(each.key_id, version) for each in keys.values() for version in each.versions]
        raw = [b"".join(files(place.data_dir, but=set()).values())]
        raw += [record.value or b"" for record in await system.records("kms.keys")]
        assert opens(b"".join(raw), [domain.key], places) >= {material}, "the attack works before"

        aws = await boto_client.operator(system, "local")
        await aws("schedule_key_deletion", KeyId=doomed, PendingWindowInDays=7)

        await tick(system, DUE_S + 1)
        await eventually(lambda: _is_deleted(system, doomed), "the key is deleted")
        assert (await system.audited("TendKeys"))["userIdentity"]["type"] == "Root"
        await tick(system, DUE_S + HOUR_S)
        await eventually(lambda: _renewed(system, 2), "what is left is under the next epoch's key")
        assert root_key.open_root(system.data_dir).epochs.keys() == {1, 2}
        await tick(system, DUE_S + 2 * HOUR_S)
        await eventually(lambda: root_key.status(system.data_dir).shredded_ms, "the old epoch's key is destroyed")
        assert system.clock.ahead_s - DUE_S < epochs.BOUND_HOURS * HOUR_S

        async with system.client(await system.operator()) as client:
            assert await client.decrypt(kept.ciphertext_blob, CONTEXT) == kept.plaintext
            with pytest.raises(KmsError):
                await client.decrypt(lost.ciphertext_blob, CONTEXT)
        raw.append(b"".join(files(place.data_dir, but=set()).values()))
        raw += [record.value or b"" for record in await system.records("kms.keys")]
        opened, seal = root_key.open_root(system.data_dir), root_key.load(system.data_dir).seal
        seal.open(UnsealSecret())
        everything = b"".join([*raw[1:], lost.ciphertext_blob])
        derived = [opened.derive(name) for name in ("sts", "session", "domain 1")]
        held = [seal.held(), opened.master, *opened.epochs.values(), *derived]
        found = opens(everything, held, places)
        assert found, "survivors do open"
        assert material not in found
        assert domain.key not in held
        # The first bytes were taken while the old root file was there; all others are what is there now.
        assert leaks([material, domain.key, lost.plaintext], {"all": everything}) == []
        assert leaks([material, lost.plaintext], {"before": raw[0]}) == []
        assert opens(raw[0], held, places) & {material} == set()


async def _is_deleted(system: System, key_id: str) -> bool:
    return key_id not in await living(system)


async def _renewed(system: System, epoch: int) -> bool:
    keys = (await living(system)).values()
    return all(key_store.epoch_of(wrapped) == epoch for key in keys for wrapped in key.versions.values())


def _seen(**changes: Any) -> epochs.Seen:
    return epochs.Seen(-1, 0, 0, NOW_MS)._replace(**changes)


def test_an_epoch_begins_after_a_deletion_and_ends_the_earlier_one_when_nothing_is_left_under_it() -> None:
    """None begins while an earlier one lives, none ends within the grace."""
    found, clear, new_key = file_format.new(os.urandom), Clear(), bytes(32)
    assert epochs.turned(found, clear, _seen(), new_key) == (found, clear)
    for reason in ({"deleted_ms": 5}, {"deleted_ms": 0}, {"lost_epoch": 1}):
        begun, after = epochs.turned(found, clear, _seen(**reason), new_key)
        assert (begun.epochs, after.epoch, after.epoch_since_ms) == ({**found.epochs, 2: new_key}, 2, NOW_MS)
    for early in (_seen(deleted_ms=5), _seen(deleted_ms=NOW_MS, now_ms=NOW_MS + epochs.GRACE_MS - 1)):
        assert epochs.turned(begun, after, early, b"") == (begun, after)
    later = _seen(deleted_ms=NOW_MS, now_ms=NOW_MS + epochs.GRACE_MS)
    assert epochs.turned(begun, after, later._replace(stale=1), b"") == (begun, after)
    alone, end = epochs.turned(begun, after, later, b"")
    assert (alone.epochs, end.shredded_ms) == ({2: new_key}, later.now_ms)
    assert epochs.turned(alone, end, later, new_key)[0].epochs.keys() == {2, 3}
    assert epochs.turned(alone, end, later._replace(deleted_ms=NOW_MS - 1, lost_epoch=1), new_key) == (alone, end)


def test_material_is_wrapped_anew_once_and_what_no_epoch_opens_is_left() -> None:
    kms = Kms()
    key_id = kms.key()
    kms("RotateKeyOnDemand", KeyId=key_id)
    made = kms.ring.of(kms.region).keys[key_id]
    first, current = made.versions
    key = msgspec.structs.replace(made, versions={**made.versions, "cc": made.versions[first]})
    second = DOMAIN._replace(key=b"2" * 32, epoch=2, older={1: DOMAIN.key})
    assert epochs.stale([key], DOMAIN) == []
    assert epochs.stale([key], second) == [key]
    after = epochs.renewed(key, second, os.urandom)
    assert [key_store.epoch_of(each) for each in after.versions.values()] == [2, 2, 1]
    assert epochs.stale([after], second) == []
    assert key_store.unwrap(second._replace(older={}), after, current) == key_store.unwrap(DOMAIN, key, current)
    for domain, gone in ((second._replace(older={}), key), (second._replace(epoch=3), after)):
        with pytest.raises(ciphertext.InvalidBlobError):
            key_store.unwrap(domain, gone, first)


async def test_two_processes_turn_an_epoch_once(tmp_path: Path) -> None:
    root_key.ensure(tmp_path)
    opened, kms = root_key.open_root(tmp_path), Kms()
    kms.ring.apply(lifecycle.destroyed(kms.stored_key(), NOW_MS))
    domain = file_format.DomainKeys(opened.epochs[1], opened.id)
    both = await asyncio.gather(*(epochs.turn(tmp_path, kms.ring, domain, NOW_MS) for _ in range(2)))
    assert [each.epoch for each in both] == [2, 2]
    assert root_key.open_root(tmp_path).epochs.keys() == {1, 2}
