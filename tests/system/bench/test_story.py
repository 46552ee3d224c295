"""The page "Deploy a web application" works as written, and `make bench NAME=story` notices if not."""

from __future__ import annotations

import base64
import bz2
import gzip
import io
import json
import lzma
import re
import subprocess
import sys
import zipfile
import zlib
from compression import zstd
from pathlib import Path

import httpx
import pytest
from bench.story.reader import FIRST_REQUEST, PAGE, list_commands, open_shell
from bench.story.search import Search
from bench.story.traffic import Order, Restore, count_wrong_rows
from tests.support.pages import ROOT
from tests.support.timeouts import HANG_TIMEOUT_S

SECRET = "correct-horse-battery-staple?"


def test_the_first_request_takes_at_most_ten_plain_commands() -> None:
    commands = list_commands(FIRST_REQUEST)
    assert len(commands) <= 10
    assert [command.split()[0] for command in commands] == ["sixfold"] * (len(commands) - 1) + ["curl"]
    assert commands[0].startswith("sixfold up")
    assert [command for command in commands if re.search(r"[;|&`$]", command)] == []


def pack_zip(data: bytes) -> bytes:
    file = io.BytesIO()
    with zipfile.ZipFile(file, "w", zipfile.ZIP_DEFLATED) as archive:
        archive.writestr("member", data)
    return file.getvalue()


@pytest.mark.parametrize(
    "compress", [pack_zip, gzip.compress, zlib.compress, zstd.compress, lzma.compress, bz2.compress]
)
@pytest.mark.parametrize("encode", [bytes, base64.b64encode, base64.urlsafe_b64encode, base64.b16encode])
def test_the_search_finds_a_secret_in_nested_and_encoded_data(compress, encode, tmp_path: Path) -> None:
    texts = {f"offset-{offset}": "." * offset + SECRET for offset in range(3)}
    for name, text in {**texts, "other": SECRET[::-1]}.items():
        inner = gzip.compress(encode(text.encode()) * 20)
        (tmp_path / name).write_bytes(b"header" + compress(b"first" * 9000 + inner) + b"trailer")
    search = Search({"secret": SECRET})
    search.search_files(tmp_path)
    assert search.places == {"secret": set(texts)}


@pytest.mark.parametrize(
    ("rows", "old_rows", "wrong"),
    [
        ({1: 10, 2: 40}, {1: 0, 2: 20}, 0),
        ({1: 10, 2: 40, 3: 30}, {1: 0, 2: 20}, 0),
        ({1: 10, 2: 40, 3: 30, 4: 30}, {1: 0, 2: 20}, 1),
        ({1: 0, 2: 40}, {1: 0, 2: 20}, 2),
        ({1: 10}, {1: 0, 2: 20}, 1),
        ({1: 10, 2: 20}, {1: 0, 2: 20}, 2),
        ({1: 10, 2: 40}, {1: 0}, 1),
    ],
    ids=["right", "uncertain", "twice", "not-undone", "lost", "too-late", "lost-in-old"],
)
def test_wrong_rows_are_counted(rows: dict[int, int], old_rows: dict[int, int], wrong: int) -> None:
    orders = [Order(10, 0, 1, id=1), Order(20, 3, 4, id=2), Order(30, 6, 7, error="500"), Order(40, 9, 10, id=2)]
    assert count_wrong_rows(orders, Restore(2, 5, 8), rows, old_rows) == wrong


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.integrity
@pytest.mark.needs("curl")
@pytest.mark.timeout(1500)
def test_the_page_loses_no_request_no_row_and_no_secret() -> None:
    output = subprocess.check_output([sys.executable, "-m", "bench.story"], cwd=ROOT, text=True)
    results = json.loads(output.splitlines()[-1])
    assert [results[name] for name in ("failed_requests", "rows_wrong", "secrets_found", "planted_missed")] == [0] * 4
    assert min(results[f"{step}_requests"] for step in ("release", "scaling", "blue_green", "lost_nodes")) > 0


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.needs("curl")
@pytest.mark.timeout(600)
def test_a_new_django_project_works_with_the_changes_of_the_page(tmp_path: Path) -> None:
    copy, requirements, variables, settings, urls, steps, encrypt, manage = PAGE.select_blocks("Your own application")
    project = tmp_path / "shop"

    def append(name: str, text: str) -> None:
        with (project / name).open("a") as file:
            file.write(f"\n{text}")

    with open_shell(tmp_path) as reader:
        reader.run("django-admin startproject mysite shop")
        reader.run(copy.text)
        append("requirements.txt", requirements.text)
        append("deploy/settings.sh", f"set -a\n{variables.text}")
        append("mysite/settings.py", f"import os\nSECRET_KEY = os.environ['SECRET_KEY']\n{settings.text}")
        append("mysite/urls.py", urls.text)
        pipeline = project / "pipeline.yaml"
        pipeline.write_text(re.sub(r" *# Add your .*\n", steps.text, pipeline.read_text()))
        *commands, _ = list_commands(FIRST_REQUEST)
        for command in commands:
            if command.startswith("sixfold git create"):
                reader.run(encrypt.text)
            reader.run(command)
        create_user = manage.text.replace("createsuperuser", "createsuperuser --no-input --username a --email a@b.org")
        reader.run(f"export DJANGO_SUPERUSER_PASSWORD=b; {create_user}")
        with httpx.Client(base_url=reader.url, trust_env=False, timeout=HANG_TIMEOUT_S) as client:
            token = client.get("/admin/login/").cookies["csrftoken"]
            login = client.post("/admin/login/", data={"username": "a", "password": "b", "csrfmiddlewaretoken": token})
            assert "sessionid" in login.cookies
            assert client.get("/static/admin/css/base.css").status_code == 200
        assert "django_session" in reader.run("sixfold mysql shell shop -e 'SHOW TABLES'")
