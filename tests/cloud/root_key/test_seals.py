"""How the root key is sealed: key files, passphrases, credentials, tokens."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from unittest import mock

import pytest
from tests.conftest import require
from tests.support import programs
from tests.support.waiting import eventually

from sixfold.machine.clock import SystemClock
from sixfold_functions.shared.root_key import root_key, seals, vault
from sixfold_functions.shared.root_key.seals import pkcs11_process
from sixfold_functions.shared.root_key.seals.key_file import NAME, CredentialSeal, KeyFileSeal
from sixfold_functions.shared.root_key.seals.passphrase import Cost, PassphraseSeal
from sixfold_functions.shared.root_key.seals.pkcs11 import TokenSeal
from sixfold_functions.shared.root_key.seals.seal import RootKeyError, Seal, SealedError, UnsealSecret

CONTENT = b"every other key" * 40
AAD = b"what the file says in clear"
PASSPHRASE = "correct horse battery"
PIN = "482915"


@dataclass
class SealCase:
    """A seal that was made, what opens it, and what does not."""

    seal: Seal
    secret: UnsealSecret
    wrong: UnsealSecret | None
    insufficient: UnsealSecret | None

    def reload(self) -> Seal:
        """The same seal, as another process finds it."""
        return seals.load_seal(self.seal.kind, self.seal.parameters())


def _key_file(tmp_path: Path) -> SealCase:
    seal = KeyFileSeal.new()
    return SealCase(seal, UnsealSecret(), None, None)


def _passphrase(tmp_path: Path) -> SealCase:
    seal = PassphraseSeal.new(PASSPHRASE, Cost(memory_kib=64, iterations=1, lanes=1))
    return SealCase(
        seal, UnsealSecret(passphrase=PASSPHRASE), UnsealSecret(passphrase=PASSPHRASE + " "), UnsealSecret()
    )


def _credential(tmp_path: Path) -> SealCase:
    wrong = tmp_path / "wrong"
    wrong.mkdir()
    for path, byte in ((tmp_path / NAME, b"k"), (tmp_path / f"{NAME}.next", b"n"), (wrong / NAME, b"w")):
        path.write_bytes(byte * 32)
        path.chmod(0o400)
    seal = CredentialSeal()
    seal.open(UnsealSecret(credentials=tmp_path))
    return SealCase(seal, UnsealSecret(credentials=tmp_path), UnsealSecret(credentials=wrong), UnsealSecret())


def _token(tmp_path: Path) -> SealCase:
    seal = TokenSeal.new(softhsm_module(), "sixfold", PIN)
    return SealCase(seal, UnsealSecret(pin=PIN), UnsealSecret(pin="000000"), UnsealSecret())


KINDS: dict[str, Callable[[Path], SealCase]] = {
    "key-file": _key_file,
    "passphrase": _passphrase,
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
    tokens = tmp_path / "tokens"
    config = tmp_path / "softhsm2.conf"
    tokens.mkdir()
    config.write_text(f"directories.tokendir = {tokens}\nobjectstore.backend = file\nlog.level = ERROR\n")
    monkeypatch.setenv("SOFTHSM2_CONF", str(config))
    command = [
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
    subprocess.run(command, check=True, capture_output=True)
    return tokens


@pytest.fixture(params=[pytest.param(kind, marks=pytest.mark.slow if kind == "pkcs11" else ()) for kind in KINDS])
def case(request: pytest.FixtureRequest, tmp_path: Path) -> SealCase:
    """A seal of each kind."""
    if request.param == "pkcs11":
        request.getfixturevalue("softhsm")
    return KINDS[request.param](tmp_path)


def is_sealed(seal: Seal) -> bool:
    try:
        seal.get_shared_secret()
    except SealedError:
        return True
    return False


def test_what_a_seal_wraps_another_process_unwraps_once_it_is_open(case: SealCase) -> None:
    wrapped = case.seal.wrap(CONTENT, AAD)
    assert wrapped != case.seal.wrap(CONTENT, AAD)
    assert CONTENT[:16] not in wrapped
    reloaded = case.reload()
    assert is_sealed(reloaded)
    reloaded.open(case.secret)
    reloaded.open(case.secret)
    assert not is_sealed(reloaded)
    assert reloaded.unwrap(wrapped, AAD) == CONTENT
    elsewhere = case.reload()
    elsewhere.open(UnsealSecret(shared_secret=reloaded.get_shared_secret()))
    assert elsewhere.unwrap(reloaded.wrap(b"!", AAD), AAD) == b"!"
    text = f"{reloaded!r} {case.secret!r}"
    assert [secret for secret in (PASSPHRASE, PIN, reloaded.get_shared_secret().hex()) if secret in text] == []


def test_closed_seal_rejects_immediately(case: SealCase) -> None:
    wrapped = case.seal.wrap(CONTENT, AAD)
    reloaded = case.reload()
    for attempt in (
        partial(reloaded.wrap, CONTENT, AAD),
        partial(reloaded.unwrap, wrapped, AAD),
        reloaded.get_shared_secret,
    ):
        with pytest.raises(SealedError, match=r"sealed|enter its PIN"):
            attempt()
    if case.insufficient is not None:
        with pytest.raises(SealedError):
            reloaded.open(case.insufficient)
        assert is_sealed(reloaded)


def test_wrong_secret_opens_nothing(case: SealCase) -> None:
    wrapped = case.seal.wrap(CONTENT, AAD)
    reloaded = case.reload()
    if case.wrong is None:
        assert reloaded.kind == "key-file", "only a key file needs nothing"
        return
    try:
        reloaded.open(case.wrong)
    except RootKeyError:
        assert is_sealed(reloaded)
        return
    with pytest.raises(RootKeyError, match="the file was changed"):
        reloaded.unwrap(wrapped, AAD)


def test_changed_bytes_or_data_do_not_unwrap(case: SealCase) -> None:
    wrapped = case.seal.wrap(CONTENT, AAD)
    damaged = [wrapped[:at] + bytes([wrapped[at] ^ 1]) + wrapped[at + 1 :] for at in (0, 12, len(wrapped) - 1)]
    for bad, aad in [*((damaged_bytes, AAD) for damaged_bytes in (*damaged, wrapped[:-1], b"")), (wrapped, AAD + b"x")]:
        with pytest.raises(RootKeyError):
            case.seal.unwrap(bad, aad)


def test_a_rotation_makes_another_key_and_leaves_the_old_seal_as_it_was(case: SealCase) -> None:
    wrapped = case.seal.wrap(CONTENT, AAD)
    rotated = case.seal.rotate(case.secret)
    assert rotated.kind == case.seal.kind
    assert rotated.parameters() != case.seal.parameters()
    again = seals.load_seal(rotated.kind, rotated.parameters())
    again.open(case.secret)
    assert again.unwrap(rotated.wrap(b"new", AAD), AAD) == b"new"
    assert case.seal.unwrap(wrapped, AAD) == CONTENT
    for seal, foreign in ((rotated, wrapped), (case.seal, rotated.wrap(CONTENT, AAD))):
        with pytest.raises(RootKeyError):
            seal.unwrap(foreign, AAD)


@pytest.mark.slow
def test_the_root_key_cannot_be_read_out_of_the_token(softhsm: Path) -> None:
    seal = TokenSeal.new(softhsm_module(), "sixfold", PIN)
    wrapped = seal.wrap(CONTENT, AAD)
    import pkcs11

    with pkcs11.lib(softhsm_module()).get_token(token_label="sixfold").open(user_pin=PIN) as session:
        key = session.get_key(object_class=pkcs11.ObjectClass.SECRET_KEY, id=bytes.fromhex(seal.parameters()["key"]))
        assert (key[pkcs11.Attribute.SENSITIVE], key[pkcs11.Attribute.EXTRACTABLE]) == (True, False)
        with pytest.raises(pkcs11.exceptions.AttributeSensitive):
            _ = key[pkcs11.Attribute.VALUE]
    for changes, problem in (
        ({"token": "another"}, "no such token"),
        ({"module": "/nowhere.so"}, "cannot open shared object"),
        ({"key": "00" * 16}, "no key with the id"),
    ):
        misconfigured = TokenSeal.from_parameters({**seal.parameters(), **changes})
        with pytest.raises(RootKeyError, match=problem):
            misconfigured.open(UnsealSecret(pin=PIN))
        assert is_sealed(misconfigured)
    with pytest.raises(RootKeyError, match="PIN is wrong"):
        TokenSeal.from_parameters(seal.parameters()).open(UnsealSecret(pin="000000"))
    seal.destroy_key()
    with pytest.raises(RootKeyError, match="no key with the id"):
        seal.unwrap(wrapped, AAD)


def test_a_wrong_pin_is_sent_to_the_token_only_once(softhsm: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    seal = TokenSeal(softhsm_module(), "sixfold", softhsm.as_posix().encode().hex())
    for _ in range(2):
        with pytest.raises(RootKeyError, match="PIN is wrong"):
            seal.open(UnsealSecret(pin="000000"))
        monkeypatch.setattr(sys, "executable", "/bin/false")
    with pytest.raises(SealedError):
        seal.open(UnsealSecret(shared_secret=b"\xff" * 32))  # the key of another seal is no PIN


@pytest.mark.slow
async def test_a_process_gets_its_keys_when_the_token_is_back(
    softhsm: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    root_key.create(tmp_path, seal=TokenSeal.new(softhsm_module(), "sixfold", PIN))
    monkeypatch.setattr(root_key, "unseal_secret", lambda _: UnsealSecret(pin=PIN))
    monkeypatch.setattr(vault, "WATCH_S", 0.01)
    monkeypatch.setattr(vault, "RETRY_S", 0, raising=False)
    keys = vault.Vault(tmp_path, SystemClock())
    with mock.patch.object(sys, "executable", "/bin/false"), pytest.raises(RootKeyError, match="crashed"):
        keys.get_domain_keys()
    keys.watch()
    await eventually(lambda: isinstance(keys._keys, vault.UnsealedKeys), "the vault is open")
    await keys.close()


def test_the_keys_stay_usable_while_another_thread_refreshes_them(tmp_path: Path) -> None:
    keys = vault.Vault(tmp_path, SystemClock())
    session_keys = keys.get_session_keys()

    def use_keys(_: Path) -> object:
        assert executor.submit(keys.get_session_keys).result() == session_keys
        return mock.DEFAULT

    with (
        ThreadPoolExecutor() as executor,
        mock.patch.object(root_key, "load", side_effect=use_keys, wraps=root_key.load) as load,
    ):
        keys.refresh()
    assert load.called
    assert keys.get_session_keys() == session_keys


def test_crashing_module_does_not_kill_the_caller(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "executable", "/bin/false")
    with pytest.raises(RootKeyError, match="crashed"):
        TokenSeal.new(softhsm_module(), "sixfold", PIN)
    assert "problem" in pkcs11_process.handle(
        {"do": "find", "module": str(tmp_path), "token": "x", "key": "", "pin": ""}
    )


def test_a_root_key_with_the_removed_seal_says_how_to_change_it(tmp_path: Path) -> None:
    path = root_key.create(tmp_path)
    path.write_text(path.read_text().replace('"key-file"', '"shares"'))
    with pytest.raises(RootKeyError, match=r"no longer supported; .* rotate-root --seal passphrase"):
        root_key.open_root(tmp_path)
