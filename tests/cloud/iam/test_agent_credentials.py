"""Other zones get the credentials of agents from the bus, which has nothing that can sign a request."""

from __future__ import annotations

from pathlib import Path

import pytest
from tests.support.records import read_all
from tests.support.system import run_system

from sixfold.network import credentials, zones
from sixfold_functions.deploy.capability import capability as deploy
from sixfold_functions.deploy.instances import registration
from sixfold_functions.iam import agent_credentials
from sixfold_functions.iam.capability import capability as iam
from sixfold_functions.shared.zones import home_files


@pytest.mark.slow
async def test_another_zone_follows_registration_replacement_and_revocation(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(agent_credentials, "FRESH_S", 0.0)
    async with run_system([deploy, iam], tmp_path / "data") as system:
        monkeypatch.setenv(zones.SECRET_FILE, str(tmp_path / "zone.secret"))
        zones.prepare()

        async def find_in_other_zone() -> str | None:
            with monkeypatch.context() as patch:
                patch.setenv(zones.HOME_URL, "https://a")
                signer = await agent_credentials.find_signer(system.process, "agent-web-1", None)
            assert signer is None or signer[1] == credentials.Principal("agent", "web-1")
            return signer[0] if signer else None

        secrets = []
        for _ in range(2):
            token_file = await registration.register(system.process, "web-1")
            await registration.register(system.process, "web-1")
            _, secret = credentials.read_signing_key(token_file, kind="agent", name="web-1")
            assert await find_in_other_zone() == secret
            secrets += [secret, credentials.read_token(token_file)]
            token_file.unlink()
        await registration.deregister(system.process, "web-1")
        assert await find_in_other_zone() is None
        zones.set_home_url(system.process.data_dir, "")  # it still takes itself for the home zone, but has no lease
        with pytest.raises(home_files.NotBackedUpError):
            await registration.register(system.process, "web-1")
        records = await read_all(system.process.require_bus(), "iam.directory")
    assert len(records) == 3, "one for each change"
    assert not [secret for secret in secrets for record in records if secret.encode() in (record.value or b"")]


def test_a_former_home_zone_ignores_its_outdated_files_of_agents(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(zones.SECRET_FILE, str(tmp_path / "zone.secret"))
    token = credentials.read_token(registration.ensure_credential(tmp_path, "web-1"))
    operator_token = credentials.read_token(credentials.bootstrap(tmp_path))
    assert credentials.Verifier(tmp_path).find_signer("agent-web-1")
    zones.set_home_url(tmp_path, "https://b")
    verifier = credentials.Verifier(tmp_path)
    assert verifier.find_signer("agent-web-1") is None
    assert verifier.find_principal(token) is None
    assert verifier.find_principal(operator_token)
