"""`python -m tests.framework.sql.django_bank URL`: migrates a Django project, and checks its outbox and inbox.

Django's settings are global, so this needs a process of its own. It creates the app `ledger` in the current directory.
"""

import asyncio
import sys
from pathlib import Path
from typing import Any

import django
import pymysql
import pytest
import sqlalchemy as sa
from django.conf import settings
from django.core.management import call_command
from django.db import connections, transaction
from tests.framework.sql.bank import Booked, Deposited

from sixfold import Context, errors, function
from sixfold.operations.replay.invoke import invoke
from sixfold.testing import Faults, Harness, SyncHarness

MODELS = """
from django.db import models
from sixfold.sql.django import InboxEntry, OutboxEvent

class Outgoing(OutboxEvent):
    pass

class Incoming(InboxEntry):
    pass

class Entry(models.Model):
    number = models.IntegerField()
"""


def migrate(url: sa.URL) -> None:
    Path("ledger").mkdir()
    Path("ledger/__init__.py").touch()
    Path("ledger/models.py").write_text(MODELS)
    sys.path.insert(0, ".")
    pymysql.install_as_MySQLdb()
    backend = url.get_backend_name().replace("sqlite", "sqlite3")
    database = {
        "NAME": url.database,
        "USER": url.username,
        "PASSWORD": url.password,
        "HOST": url.host,
        "PORT": url.port,
    }
    settings.configure(
        INSTALLED_APPS=["ledger"],
        DATABASES={"default": {"ENGINE": f"django.db.backends.{backend}", **database}},
        DEFAULT_AUTO_FIELD="django.db.models.BigAutoField",
    )
    django.setup()
    call_command("makemigrations", "ledger")
    call_command("migrate")


async def check_dry_run(entries: Any) -> None:
    from sixfold.sql.django import Inbox, Outbox

    commits = []

    @function()
    @Inbox().transactional
    def book(event: Deposited, ctx: Context) -> None:
        entries.create(number=event.number)
        Outbox().add(event)
        transaction.on_commit(lambda: commits.append(event))

    async with Harness(book) as harness:
        invocation = await invoke(book, Deposited(account="ada", number=1), process=harness.process)
    assert (invocation.error, commits) == (None, [])


def main() -> None:
    migrate(sa.make_url(sys.argv[1]))
    from sixfold.sql.django import Inbox, Outbox

    entries = sys.modules["ledger.models"].Entry.objects
    outbox = Outbox()

    @function(name="bank.book")
    @Inbox().transactional
    def book(event: Deposited, ctx: Context) -> Booked:
        entries.create(number=event.number)
        return Booked(account=event.account, number=event.number)

    with pytest.raises(errors.DeclarationError, match="expected an open transaction"):
        outbox.add(Deposited(account="ada", number=-1))
    relay = outbox.relay(name="bank.relay", events=Deposited)
    with SyncHarness(relay, book, faults=Faults(seed=1, crash_before_commit=0.3, duplicate=0.3)) as harness:
        for number in range(30):
            with transaction.atomic():
                outbox.add(Deposited(account="ada", number=number, note="100% :name"))
                transaction.set_rollback(number >= 20)
        harness.until_idle()
        assert [event.number for event in harness.emitted(Booked)] == list(range(20))
    assert list(entries.order_by("id").values_list("number", flat=True)) == list(range(20))
    asyncio.run(check_dry_run(entries))
    assert entries.count() == 20
    assert not sys.modules["ledger.models"].Outgoing.objects.exists()
    connections.close_all()


if __name__ == "__main__":
    main()
