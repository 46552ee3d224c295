"""How the root key is sealed: passphrase, shares, tokens."""

from __future__ import annotations

import itertools
import random
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from unittest import mock

import pytest
from tests.conftest import require
from tests.support import programs
from tests.support.waiting import eventually

from sixfold.clock import SystemClock
from sixfold_functions.root_key import root_key, seals, vault
from sixfold_functions.root_key.seals import pkcs11_process, shamir
from sixfold_functions.root_key.seals.key_file import NAME, CredentialSeal, KeyFileSeal
from sixfold_functions.root_key.seals.passphrase import Cost, PassphraseSeal
from sixfold_functions.root_key.seals.pkcs11 import TokenSeal
from sixfold_functions.root_key.seals.seal import RootKeyError, Seal, SealedError, UnsealSecret

CONTENT, AAD = b"every other key" * 40, b"what the file says in clear"
PASSPHRASE, PIN = "correct horse battery", "482915"


@dataclass
class Kept:
    """A seal that was made, what opens it, and what does not."""

    made: Seal
    opening: UnsealSecret
    wrong: UnsealSecret | None
    insufficient: UnsealSecret | None

    def again(self) -> Seal:
        """The same seal, as another process finds it."""
        return seals.found(self.made.kind, self.made.facts())


def _key_file(tmp_path: Path) -> Kept:
    seal = KeyFileSeal.new()
    seal.open(UnsealSecret())
    return Kept(seal, UnsealSecret(), None, None)


def _passphrase(tmp_path: Path) -> Kept:
    seal = PassphraseSeal.new(PASSPHRASE, Cost(memory_kib=64, iterations=1, lanes=1))
    return Kept(seal, UnsealSecret(passphrase=PASSPHRASE), UnsealSecret(passphrase=PASSPHRASE + " "), UnsealSecret())


def _shares(tmp_path: Path) -> Kept:
    seal = shamir.SharesSeal.new(2, 3)
    lines = seal.handed_out()
    read = shamir.read(lines[2])
    forged = shamir.written(read._replace(data=bytes(32)))
    return Kept(
        seal, UnsealSecret(shares=lines[:2]), UnsealSecret(shares=(lines[0], forged)), UnsealSecret(shares=lines[:1])
    )


def _credential(tmp_path: Path) -> Kept:
    wrong = tmp_path / "wrong"
    wrong.mkdir()
    for path, byte in ((tmp_path / NAME, b"k"), (tmp_path / f"{NAME}.next", b"n"), (wrong / NAME, b"w")):
        path.write_bytes(byte * 32)
        path.chmod(0o400)
    seal = CredentialSeal()
    seal.open(UnsealSecret(credentials=tmp_path))
    return Kept(seal, UnsealSecret(credentials=tmp_path), UnsealSecret(credentials=wrong), UnsealSecret())


def _token(tmp_path: Path) -> Kept:
    seal = TokenSeal.new(softhsm_module(), "sixfold", PIN)
    return Kept(seal, UnsealSecret(pin=PIN), UnsealSecret(pin="000000"), UnsealSecret())


KINDS: dict[str, Callable[[Path], Kept]] = {
    "key-file": _key_file,
    "passphrase": _passphrase,
    "shares": _shares,
    "systemd-credential": _credential,
    "pkcs11": _token,
}


def softhsm_module() -> str:
    """The path of SoftHSM's PKCS#11 library."""
    return str(programs.prefix("softhsm2-util") / "usr/lib/softhsm/libsofthsm2.so")


@pytest.fixture
def softhsm(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A token of this test's own."""
    require("softhsm2-util")
    tokens, config = tmp_path / "tokens", tmp_path / "softhsm2.conf"
    tokens.mkdir()
    config.write_text(f"directories.tokendir = {tokens}\nobjectstore.backend = file\nlog.level = ERROR\n")
    monkeypatch.setenv("SOFTHSM2_CONF", str(config))
    made = [
        "softhsm2-util",
        "--module",
        softhsm_module(),
        "--init-token",
        "--free",
        "--label",
        "sixfold",
        "--pin",
        PIN,
        "--so-pin",
        "73519204",
    ]
    subprocess.run(made, check=True, capture_output=True)
    return tokens


@pytest.fixture(params=KINDS)
def kept(request: pytest.FixtureRequest, tmp_path: Path) -> Kept:
    """A seal of each kind."""
    if request.param == "pkcs11":
        request.getfixturevalue("softhsm")
    return KINDS[request.param](tmp_path)


def test_what_a_seal_wraps_another_process_unwraps_once_it_is_open(kept: Kept) -> None:
    wrapped = kept.made.wrap(CONTENT, AAD)
    assert wrapped != kept.made.wrap(CONTENT, AAD)
    assert CONTENT[:16] not in wrapped
    found = kept.again()
    assert found.status().sealed
    found.open(kept.opening)
    found.open(kept.opening)
    assert not found.status().sealed
    assert found.unwrap(wrapped, AAD) == CONTENT
    elsewhere = kept.again()
    elsewhere.open(UnsealSecret(held=found.held()))
    assert elsewhere.unwrap(found.wrap(b"!", AAD), AAD) == b"!"
    shown = f"{found!r} {found.status()} {kept.opening!r}"
    assert [secret for secret in (PASSPHRASE, PIN, found.held().hex()) if secret in shown] == []


def test_a_closed_seal_refuses_at_once(kept: Kept) -> None:
    wrapped, found = kept.made.wrap(CONTENT, AAD), kept.again()
    for attempt in (partial(found.wrap, CONTENT, AAD), partial(found.unwrap, wrapped, AAD), found.held):
        with pytest.raises(SealedError, match=r"sealed|enter its PIN"):
            attempt()
    if kept.insufficient is not None:
        with pytest.raises(SealedError):
            found.open(kept.insufficient)
        assert found.status().sealed


def test_what_is_wrong_opens_nothing(kept: Kept) -> None:
    wrapped, found = kept.made.wrap(CONTENT, AAD), kept.again()
    if kept.wrong is None:
        assert found.kind == "key-file", "only a key file needs nothing"
        return
    try:
        found.open(kept.wrong)
    except RootKeyError:
        assert found.status().sealed
        return
    with pytest.raises(RootKeyError, match="the file was changed"):
        found.unwrap(wrapped, AAD)


def test_changed_bytes_or_data_do_not_unwrap(kept: Kept) -> None:
    wrapped = kept.made.wrap(CONTENT, AAD)
    damaged = [wrapped[:at] + bytes([wrapped[at] ^ 1]) + wrapped[at + 1 :] for at in (0, 12, len(wrapped) - 1)]
    for bad, aad in [*((each, AAD) for each in (*damaged, wrapped[:-1], b"")), (wrapped, AAD + b"x")]:
        with pytest.raises(RootKeyError):
            kept.made.unwrap(bad, aad)


def test_a_rotation_makes_another_key_and_leaves_the_old_seal_as_it_was(kept: Kept) -> None:
    wrapped = kept.made.wrap(CONTENT, AAD)
    rotated = kept.made.rotate(kept.opening)
    assert rotated.kind == kept.made.kind
    assert rotated.facts() != kept.made.facts()
    again = seals.found(rotated.kind, rotated.facts())
    again.open(UnsealSecret(shares=lines) if (lines := rotated.handed_out()) else kept.opening)
    assert again.unwrap(rotated.wrap(b"new", AAD), AAD) == b"new"
    assert kept.made.unwrap(wrapped, AAD) == CONTENT
    for seal, foreign in ((rotated, wrapped), (kept.made, rotated.wrap(CONTENT, AAD))):
        with pytest.raises(RootKeyError):
            seal.unwrap(foreign, AAD)


def test_shares_may_come_one_after_another_and_say_where_they_belong() -> None:
    made, other = shamir.SharesSeal.new(3, 5), shamir.SharesSeal.new(3, 5)
    lines, found = made.handed_out(), shamir.SharesSeal.found(made.facts())
    for line, given in ((lines[4], 1), (lines[4], 1), (lines[0].upper() + "\n", 2)):
        with pytest.raises(SealedError, match=f"{given} of 3"):
            found.open(UnsealSecret(shares=(line,)))
        assert (found.status().given, found.status().needed) == (given, 3)
    with pytest.raises(RootKeyError, match="expected set"):
        found.open(UnsealSecret(shares=other.handed_out()[:1]))
    for at in range(len(lines[1])):
        letter = "2" if lines[1][at] != "2" else "3"
        with pytest.raises(RootKeyError, match="this is not a valid share"):
            shamir.read(lines[1][:at] + letter + lines[1][at + 1 :])
    found.open(UnsealSecret(shares=(lines[1],)))
    assert found.held() == made.held()


def test_the_root_key_cannot_be_read_out_of_the_token(softhsm: Path) -> None:
    seal = TokenSeal.new(softhsm_module(), "sixfold", PIN)
    wrapped = seal.wrap(CONTENT, AAD)
    import pkcs11

    with pkcs11.lib(softhsm_module()).get_token(token_label="sixfold").open(user_pin=PIN) as session:
        key = session.get_key(object_class=pkcs11.ObjectClass.SECRET_KEY, id=bytes.fromhex(seal.facts()["key"]))
        assert (key[pkcs11.Attribute.SENSITIVE], key[pkcs11.Attribute.EXTRACTABLE]) == (True, False)
        with pytest.raises(pkcs11.exceptions.AttributeSensitive):
            _ = key[pkcs11.Attribute.VALUE]
    for changes, problem in (
        ({"token": "another"}, "no such token"),
        ({"module": "/nowhere.so"}, "cannot open shared object"),
        ({"key": "00" * 16}, "no key with the id"),
    ):
        strange = TokenSeal.found({**seal.facts(), **changes})
        with pytest.raises(RootKeyError, match=problem):
            strange.open(UnsealSecret(pin=PIN))
        assert strange.status().sealed
    with pytest.raises(RootKeyError, match="PIN is wrong"):
        TokenSeal.found(seal.facts()).open(UnsealSecret(pin="000000"))
    seal.forget()
    with pytest.raises(RootKeyError, match="no key with the id"):
        seal.unwrap(wrapped, AAD)


def test_a_wrong_pin_is_sent_to_the_token_only_once(softhsm: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    seal = TokenSeal(softhsm_module(), "sixfold", softhsm.as_posix().encode().hex())
    for _ in range(2):
        with pytest.raises(RootKeyError, match="PIN is wrong"):
            seal.open(UnsealSecret(pin="000000"))
        monkeypatch.setattr(sys, "executable", "/bin/false")
    with pytest.raises(SealedError):
        seal.open(UnsealSecret(held=b"\xff" * 32))  # the key of another seal is no PIN


async def test_a_process_gets_its_keys_when_the_token_is_back(
    softhsm: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    root_key.create(tmp_path, seal=TokenSeal.new(softhsm_module(), "sixfold", PIN))
    monkeypatch.setattr(root_key, "given", lambda _: UnsealSecret(pin=PIN))
    monkeypatch.setattr(vault, "WATCH_S", 0.01)
    monkeypatch.setattr(vault, "RETRY_S", 0, raising=False)
    keys = vault.Vault(tmp_path, SystemClock())
    with mock.patch.object(sys, "executable", "/bin/false"), pytest.raises(RootKeyError, match="crashed"):
        keys.domain()
    keys.watch()
    await eventually(lambda: isinstance(keys._opened, vault.Opened), "the vault is open")
    await keys.close()


def test_a_module_that_kills_its_process_takes_nobody_with_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "executable", "/bin/false")
    with pytest.raises(RootKeyError, match="crashed"):
        TokenSeal.new(softhsm_module(), "sixfold", PIN)
    assert "problem" in pkcs11_process.answer(
        {"do": "find", "module": str(tmp_path), "token": "x", "key": "", "pin": ""}
    )


RNG = random.Random(4)


def test_every_subset_of_enough_shares_gives_the_secret_and_no_smaller_one_does() -> None:
    for needed, total in ((n, t) for t in range(2, 6) for n in range(2, t + 1)):
        secret = RNG.randbytes(5)
        shares = shamir.split(secret, needed, total, RNG.randbytes)
        assert list(shares) == list(range(1, total + 1))
        for size in range(1, total + 1):
            for chosen in itertools.combinations(shares, size):
                combined = shamir.combine({number: shares[number] for number in chosen})
                assert (combined == secret) == (size >= needed), (needed, total, chosen)


def test_fewer_shares_than_are_needed_say_nothing_about_a_byte() -> None:
    """Over all polynomials of a threshold of two one share takes each value once, whatever the secret is."""
    for secret in (0, 1, 0x80, 0xFF):
        seen = {shamir.split(bytes([secret]), 2, 3, bytes([slope]).__mul__)[3] for slope in range(256)}
        assert len(seen) == 256


def test_numbers_and_shares_that_cannot_be_are_refused() -> None:
    for needed, total in ((1, 3), (4, 3), (2, 256), (0, 0)):
        with pytest.raises(shamir.SharesError, match="expected 2 <= needed"):
            shamir.split(b"secret", needed, total, RNG.randbytes)
    for shares in ({}, {0: b"a"}, {1: b"a", 2: b"bc"}, {256: b"a"}):
        with pytest.raises(shamir.SharesError):
            shamir.combine(shares)
