"""Users' text files in each encoding and layout, and what `publish` makes of them."""

from __future__ import annotations

import asyncio
import codecs
import io
import json
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.framework.cli.commands import ORDER, Sixfold

from sixfold import bus, errors
from sixfold.bus import reader as bus_reader
from sixfold.bus.kafka.client import auth as kafka_auth
from sixfold.bus.kafka.client import settings as kafka_settings
from sixfold.cli import base, publish
from sixfold.files import text_files
from sixfold.network import credentials
from sixfold.schema_registry import settings as registry_settings
from sixfold_functions.git.cli import ssh_keys
from sixfold_functions.iam import client as iam
from sixfold_functions.iam.cli import common as iam_cli
from sixfold_functions.mysql.cli import creation
from sixfold_functions.serverless.build import archive
from sixfold_functions.serverless.release import env_file
from sixfold_functions.shared import yaml_document
from sixfold_functions.shared.root_key import root_key

ENCODINGS = {
    "utf-8": str.encode,
    "Notepad": lambda text: text.replace("\n", "\r\n").encode("utf-8-sig"),
    "PowerShell": lambda text: codecs.BOM_UTF16_LE + text.replace("\n", "\r\n").encode("utf-16-le"),
    "big-endian": lambda text: codecs.BOM_UTF16_BE + text.encode("utf-16-be"),
}
TOKEN = "t" * 40
READERS = {
    "input": ("é\n", base.read_input, "é\n"),
    "dashboard token": (f"{TOKEN}\n", credentials.read_dashboard_token, TOKEN),
    "kafka.toml": ('user = "é"\n', kafka_settings._read_file, {"USER": "é"}),
    "Kafka's password": ("é\n", lambda path: kafka_settings._read_text(str(path), "PASSWORD_FILE"), "é"),
    "Kafka's token": ("t\n", kafka_auth._read_token_file, "t"),
    "registry's password": ("é\n", lambda path: registry_settings._read_secret(str(path), "PASSWORD_FILE"), "é"),
    "policy": ("{}\n", lambda path: iam_cli.read_document(path, "the policy"), "{}\n"),
    "web identity": ("t\n", iam._read_token, "t"),
    "SSH key": ("ssh-ed25519 AAAA\n", ssh_keys._read_public_key, "ssh-ed25519 AAAA\n"),
    "MySQL's password": ("é\n", creation.read_password_file, "é"),
    "passphrase": ("é \n", root_key.read_passphrase, "é "),
    "variables": ("A=é\n", env_file.read, {"A": "é"}),
    "YAML": ("é: 1\n", lambda path: list(yaml_document.read(path.read_bytes(), str(path)).entries()), ["é"]),
    ".gitignore": (".env\n", lambda path: archive._read_filter(path.parent)[0][1].is_ignored(".env"), True),
}


class SlowPipe(io.RawIOBase):
    """Delivers one byte at a time."""

    def __init__(self, content: bytes) -> None:
        self._content = io.BytesIO(content)

    def readable(self) -> bool:
        return True

    def readinto(self, buffer) -> int:
        return self._content.readinto(memoryview(buffer)[:1])


@given(st.text(st.characters(codec="utf-8", exclude_characters="\r\0\ufeff")), st.sampled_from(list(ENCODINGS)))
def test_any_text_arrives_through_a_slow_pipe(text: str, encoding: str) -> None:
    assert text_files.read(io.BufferedReader(SlowPipe(ENCODINGS[encoding](text)))) == text


@pytest.mark.parametrize("line", [1, 2, 2_048, 2_049, 9_000])
@pytest.mark.parametrize(("encoding", "invalid"), [("utf-8", b"\xe9\n"), ("utf-8-sig", b"\xc3"), ("utf-16", b"\0\xdc")])
def test_an_invalid_byte_is_reported_with_its_line(line: int, encoding: str, invalid: bytes) -> None:
    content = ("abc\n" * (line - 1) + "ab").encode(encoding) + invalid
    with pytest.raises(text_files.EncodingError, match=f"^name:{line}: not UTF-8 text; save it as UTF-8$"):
        text_files.read(io.BytesIO(content), "name")


def test_an_endless_file_is_read_up_to_the_limit() -> None:
    assert text_files.read(Path("/dev/zero"), chars_max=5) == "\0" * 5


@pytest.mark.parametrize("reader", READERS)
def test_each_reader_takes_each_encoding_and_names_another(tmp_path: Path, reader: str) -> None:
    text, read, expected = READERS[reader]
    path = tmp_path / ".gitignore"
    path.touch(0o600)
    for encode in ENCODINGS.values():
        path.write_bytes(encode(text))
        assert read(path) == expected
    path.write_bytes("#\n# é\n".encode("cp1252"))
    with pytest.raises((errors.SixfoldError, kafka_auth.TokenError), match=f"{path}:2: .* save it as UTF-8"):
        read(path)


def publish_file(sixfold: Sixfold, content: bytes, *args: str):
    """Returns the command's result, and the values that the topic `plain` has afterwards."""

    async def read() -> list[bytes | None]:
        async with bus.open_bus("embedded:", data_dir=sixfold.data_dir) as event_bus:
            ends = await bus_reader.end_offsets(event_bus, [bus.TopicPartition("plain", 0)])
            return [record.value for record in await bus_reader.read_last_records(event_bus, ends, 100)]

    path = sixfold.app.with_name("input.json")
    path.write_bytes(content)
    sixfold.create_topics(bus.TopicSpec(name="plain", partitions=1))
    result = sixfold.run("publish", "--topic", "plain", "--file", str(path), *args)
    return result, asyncio.run(read())


def test_an_error_about_a_file_cannot_control_the_terminal(sixfold: Sixfold, app: list[str]) -> None:
    text = json.dumps(json.loads(ORDER) | {"a\x1b[31m": 1})
    assert "a\\u001b[31m" in sixfold.run_failing(*app, "publish", "order.placed", "--file", "-", code=2, text=text)


INDENTED = '{\n  "name": "Zoë",\n\n  "n": 1.10\n}'


@pytest.mark.parametrize("encoding", ENCODINGS)
@pytest.mark.parametrize(
    ("text", "values"),
    [
        ('\n{"a": "é"}\n \n{"a": \n[1] INFO\n text\n', ['{"a": "é"}', '{"a": ', "[1] INFO", " text"]),
        ("[INFO] one\n[2027-01-05] two", ["[INFO] one", "[2027-01-05] two"]),
        (f"\n{INDENTED}\n", [INDENTED]),
        (f"{{}}\n{INDENTED}\n{INDENTED}\n", ["{}", INDENTED, INDENTED]),
        ('{"a": 1,\n "b": 2}', ['{"a": 1,\n "b": 2}']),
        ('{"a": 1}\r{"a": 2}\r', ['{"a": 1}', '{"a": 2}']),
        ("[\n1,\n2\n]\n", ["[\n1,\n2\n]"]),
        ("first file\n\ufeffsecond file\n", ["first file", "second file"]),
    ],
)
def test_a_record_is_a_line_or_a_json_value(sixfold: Sixfold, encoding: str, text: str, values: list[str]) -> None:
    result, stored = publish_file(sixfold, ENCODINGS[encoding](text))
    assert result.returncode == 0
    assert [value.decode().replace("\r\n", "\n") for value in stored] == values


@pytest.mark.parametrize(
    ("last", "message"),
    [
        (b"\xe9", "input.json:31: not UTF-8"),
        (b'{\n"a": 1,\n}', "not valid JSON, in the value that starts at line 31"),
        (b'{\n"a": 1', "line 32: not valid JSON"),
        (b"x" * 1_000_001, "line 31: the record has"),
    ],
    ids=["encoding", "comma", "cut off", "size"],
)
def test_a_refused_file_publishes_nothing(
    sixfold: Sixfold, monkeypatch: pytest.MonkeyPatch, last: bytes, message: str
) -> None:
    monkeypatch.setattr(publish, "CHECKED_EVENTS_MAX", 4)
    result, stored = publish_file(sixfold, (b"x" * 1_000 + b"\n") * 30 + last)
    assert (result.returncode, stored) == (2, [])
    assert message in result.stderr


@pytest.mark.parametrize(
    "value", [b"\x08\x00\x10\x01\x02", b"\0\0\0\0\0\0\0", b"\x08\x96\x01", b"\xff\xfe\x01", b"\x08\r\x01"]
)
def test_a_binary_value_never_changes_silently(sixfold: Sixfold, value: bytes) -> None:
    result, stored = publish_file(sixfold, value + b"\n")
    assert stored == [value] or "use --binary" in result.stderr
    assert publish_file(sixfold, value + b"\n", "--binary")[1] == [*stored, value]


@pytest.mark.parametrize("indent", [None, 2])
@pytest.mark.parametrize("encoding", ENCODINGS)
def test_an_array_is_the_events_of_a_type(sixfold: Sixfold, app: list[str], encoding: str, indent: int | None) -> None:
    path = sixfold.app.with_name("orders.json")
    orders = [json.loads(ORDER) | {"note": note} for note in ("é", "é", "]")]
    command = (*app, "publish", "order.placed", "--file", str(path))
    path.write_bytes(ENCODINGS[encoding](json.dumps([*orders, {}], indent=indent, ensure_ascii=False)))
    assert f"line {17 if indent else 1}, item 4: " in sixfold.run_failing(*command, code=2)
    for document in (orders, orders[0]):
        path.write_bytes(ENCODINGS[encoding](json.dumps(document, indent=indent, ensure_ascii=False)))
        sixfold.run_ok(*command)
    lines = sixfold.run_ok(*app, "tail", "order.placed", "--json").splitlines()
    assert [json.loads(line)["data"] for line in lines] == [*orders, orders[0]]
    assert sixfold.json(*app, "invoke", "accept", "--event", str(path))["result"] == "taken"
