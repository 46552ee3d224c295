"""Session credentials: stateless, bound to their access key, gone when they end."""

from __future__ import annotations

import os

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.support.examples import examples

from sixfold.gateway.aws.errors import AwsError
from sixfold_functions.iam.tokens import sessions

KEYS = sessions.SessionKeys(b"s" * 32, b"t" * 32)
SESSION = sessions.Session(
    access_key_id="ASIAAAAAAAAAAAAAAAAA",
    kind=sessions.ROLE,
    role="payments",
    name="batch",
    issuer="https://login.example.com",
    subject="alice",
    tags={"team": ("risk",)},
    issued_at_s=1000,
    expires_at_s=2000,
)


def test_a_session_ends_at_its_second() -> None:
    sessions.check_time(SESSION, 1999.9)
    with pytest.raises(AwsError, match="ExpiredTokenException"):
        sessions.check_time(SESSION, 2000)


def test_token_of_another_root_key_is_invalid() -> None:
    """Nor is one that was read in the log, with an access key of one's own."""
    credentials = sessions.mint(KEYS, SESSION, os.urandom)
    other = sessions.SessionKeys(KEYS.sts, b"u" * 32)
    for keys, access_key_id in ((other, credentials.access_key_id), (KEYS, "ASIABBBBBBBBBBBBBBBB")):
        with pytest.raises(AwsError, match="UnrecognizedClientException"):
            sessions.open_token(keys, access_key_id, credentials.session_token)


TOKEN = sessions.mint(KEYS, SESSION, lambda count: bytes(range(count))).session_token


@examples(100)
@given(place=st.integers(0, len(TOKEN) - 1), char=st.characters(max_codepoint=0x2FF))
def test_a_token_with_one_changed_character_is_rejected(place: int, char: str) -> None:
    """The unused bits of the last one included."""
    changed = TOKEN[:place] + char + TOKEN[place + 1 :]
    if changed != TOKEN:
        with pytest.raises(AwsError, match="UnrecognizedClientException"):
            sessions.open_token(KEYS, SESSION.access_key_id, changed)


def test_no_secret_shows_in_what_is_printed() -> None:
    credentials = sessions.mint(KEYS, SESSION, os.urandom)
    text = repr(credentials) + repr(KEYS) + str(credentials)
    assert credentials.secret_access_key not in text
    assert credentials.session_token not in text
    assert "ssss" not in text
