"""Output of `sixfold volume status` and `read`: copies in their zones, durable LSN, records."""

from __future__ import annotations

from collections.abc import Iterator

from rich.console import Group, RenderableType
from rich.panel import Panel
from rich.table import Table
from rich.text import Text

from sixfold.cli import output
from sixfold.cli.functions import seconds
from sixfold_functions.volume.client import ReadResult
from sixfold_functions.volume.protocol import placement, quorum
from sixfold_functions.volume.status import BackupState, CopyState, ReplicaState, VolumeState

BAR_ROWS = 6
ZONE_COLUMNS = 26
"""Width of a zone. Three zones fit side by side into a terminal of 80 columns."""
NARROW_COLUMNS, WIDE_COLUMNS = 22, 32
"""Widths of the zones while a node is being replaced: one zone then has three nodes and needs more columns."""
TABLE_ROWS_MAX = 1000
PAGE_ROWS = 5000
BACKUP_SILENT_S = 120.0
"""Time without a report after which a warning about a backup is shown. It is four times the interval at which a running
backup reports."""
FREE_BYTES_LOW = 2 * 1024**3
"""Free disk space below which a warning is shown. A busy volume writes this much in some minutes."""
_COLOURS = {
    "up": "green",
    "catching up": "yellow",
    "older epoch": "yellow",
    "joining": "magenta",
    "down": "red",
    "damaged": "magenta",
    "full": "red",
}


def volume(state: VolumeState) -> RenderableType:
    """Draws a volume: a bar for each copy with its LSN and lag. `━` marks the durable LSN."""
    highest = max([state.durable_lsn, 1, *(copy.complete_lsn for copy in state.copies)])
    zones = Table.grid(padding=(0, 1))
    zones.add_row(*(_zone(zone, state, highest) for zone in placement.ZONES))
    line = Text.assemble(
        ("━━ ", "bold cyan"), f"durable to LSN {state.durable_lsn}", f", epoch {state.epoch}: ", _verdict(state)
    )
    replicas = [_replica(replica) for replica in state.replicas]
    backups = [_backup(backup) for backup in state.backups] or _lacks_backup(state)
    lines = [line, *_room(state), *_kept(state), *_change(state), *replicas, *backups]
    return Group(Text(f"volume {state.volume}", style="bold"), zones, *lines)


def _verdict(state: VolumeState) -> Text:
    full = [copy.copy for copy in state.copies if copy.state == "full"]
    if not state.writable and full:
        text = (
            f"no writes: the disks of {', '.join(full)} are full, and a write needs {quorum.FOUR_OF_SIX.write} copies"
        )
        return Text(text, style="red")
    if not state.writable:
        return Text(
            f"no writes: {state.answering} of {len(state.copies)} copies respond{_joining(state)}, a write "
            f"needs {quorum.FOUR_OF_SIX.write}; {placement.starting(state.volume)}",
            style="red",
        )
    if state.lacks_writer:
        return Text(
            f"no writes: the last batch of a writer came {seconds(state.writer_silent_s)} ago; check that one "
            "is running (volume.writer in sixfold status). Reads still work",
            style="red",
        )
    down = [copy.copy for copy in state.copies if copy.state == "down"]
    return Text.assemble(
        ("writes and reads", "green"),
        (
            f"; {', '.join(down)} {'is' if len(down) == 1 else 'are'} down: see sixfold status" if down else "",
            "yellow",
        ),
    )


def _room(state: VolumeState) -> list[Text]:
    """Returns a warning line if the disk of a storage node is nearly full; otherwise an empty list."""
    known = {copy.copy: copy.free_bytes for copy in state.copies if copy.free_bytes is not None}
    low = {copy: free for copy, free in known.items() if free < FREE_BYTES_LOW}
    if not low:
        return []
    text = (
        f"the disks of {', '.join(low)} are nearly full: as little as {min(low.values()) / 1_000_000:,.0f} MB are "
        "free. Full ones accept no new records: free some space, or delete old records: sixfold volume trim"
    )
    return [Text.assemble(("▤  ", "bold red"), (text, "yellow"))]


def _backup(backup: BackupState) -> Text:
    text = f"backup {backup.url}: has all records up to LSN {backup.last_lsn}, "
    if backup.silent_s <= BACKUP_SILENT_S:
        return Text.assemble(("▣  ", "bold blue"), text, f"reported {seconds(backup.silent_s)} ago")
    wrong = f"no report for {seconds(backup.silent_s)}; see its log (volume.backup in sixfold status)"
    return Text.assemble(("▣  ", "bold blue"), text, (wrong, "red"))


def _lacks_backup(state: VolumeState) -> list[Text]:
    if not state.durable_lsn:
        return []
    text = "no backup has reported any of these records; check that one is running (volume.backup in sixfold status)"
    return [Text.assemble(("▣  ", "bold blue"), (text, "yellow"))]


def _kept(state: VolumeState) -> list[Text]:
    """Returns a list with one status line, which shows the oldest LSN that the volume keeps and the size of its log.

    The list is empty if no records were deleted.
    """
    sizes = [copy.log_bytes for copy in state.copies if copy.log_bytes is not None]
    firsts = [copy.first_lsn for copy in state.copies if copy.first_lsn is not None]
    if max(firsts, default=1) == 1:
        return []
    text = f"records are kept from LSN {min(firsts)} on, by all copies from {max(firsts)} on; a copy's log takes "
    return [Text.assemble(("▤  ", "bold blue"), text, f"{max(sizes) / 1_000_000:,.1f} MB at most")]


def _change(state: VolumeState) -> list[Text]:
    """Describes a running replacement of a storage node, or a change of nodes that still waits for a write quorum."""
    if not state.replaced:
        return [] if state.settled else [Text("⇄  a change of the copies waits for a write quorum", style="yellow")]
    (new,) = (copy for copy in state.copies if copy.copy == state.replacement)
    percent = 100 * min(new.complete_lsn, state.durable_lsn) // max(state.durable_lsn, 1)
    text = (
        f"{state.replacement} is replacing {state.replaced}: it has {percent} % of the records; both sets of six "
        "copies count"
    )
    return [Text.assemble(("⇄  ", "bold yellow"), text)]


def _replica(replica: ReplicaState) -> Text:
    lag = "lag not measured yet" if replica.lag_ms is None else f"lag {replica.lag_ms:.1f} ms"
    behind = f"{replica.lag} records behind" if replica.lag else "level"
    where = f" in zone {replica.zone}" if replica.zone else ""
    text = f"replica {replica.replica}{where}: at LSN {replica.applied_lsn}, {behind}, {lag}, reads from {replica.copy}"
    return Text.assemble(("◇  ", "bold magenta"), text)


def _joining(state: VolumeState) -> str:
    names = [copy.copy for copy in state.copies if copy.state == "joining"]
    return (
        f" ({', '.join(names)} {'are new or ' if state.replaced else ''}lost their logs and do not count "
        "until they have caught up)"
        if names
        else ""
    )


def _zone(zone: str, state: VolumeState, highest: int) -> RenderableType:
    copies = Table.grid(padding=(0, 1))
    copies.add_row(*(_copy(copy, state.durable_lsn, highest) for copy in state.copies if copy.zone == zone))
    widths = (ZONE_COLUMNS, ZONE_COLUMNS) if not state.replaced else (NARROW_COLUMNS, WIDE_COLUMNS)
    width = widths[len(copies.columns) > 2]
    return Panel(copies, title=f"zone {zone}", border_style="dim", padding=0, width=width)


def _copy(copy: CopyState, durable_lsn: int, highest: int) -> RenderableType:
    colour = _COLOURS.get(copy.state, "white")
    filled = 0 if not copy.complete_lsn else max(1, round(copy.complete_lsn / highest * BAR_ROWS))
    durable = 0 if not durable_lsn else max(1, round(durable_lsn / highest * BAR_ROWS))
    rows: list[Text] = [Text(copy.copy, style="bold")]
    for row in range(BAR_ROWS, 0, -1):
        block = "████" if row <= filled else "░░░░"
        edge = Text("━━", style="bold cyan") if row == durable else Text("  ")
        rows.append(Text.assemble(edge, (block, colour if row <= filled else "dim"), edge))
    rows.append(Text(copy.state, style=colour))
    rows.append(Text(f"{copy.complete_lsn}"))
    rows.append(Text(f"-{copy.lag}" if copy.lag else "", style="yellow"))
    return Group(*rows)


def records(found: ReadResult) -> RenderableType:
    """Draws a table of records with their LSNs. A record that is not UTF-8 is shown as a Python bytes literal."""
    if not found.payloads:
        return Text(f"no durable records from LSN {found.first_lsn} on")
    table = Table(title=f"from copy {found.copy}", title_justify="left", box=None)
    table.add_column("LSN", no_wrap=True)
    table.add_column("Record", overflow="fold")
    for index, payload in enumerate(found.payloads):
        table.add_row(str(found.first_lsn + index), Text(_text(payload)))
    return table


def pages(found: ReadResult) -> Iterator[str]:
    """Formats the records in `found` as plain text, one line each. Yields a few thousand lines at a time.

    It uses no table, because formatting a table of a million rows would take minutes.
    """
    yield f"from copy {found.copy}"
    for start in range(0, len(found.payloads), PAGE_ROWS):
        page = found.payloads[start : start + PAGE_ROWS]
        yield "\n".join(line(found.first_lsn + start + index, each) for index, each in enumerate(page))


def line(lsn: int, record: bytes) -> str:
    """Formats a record with its LSN."""
    return f"{lsn:>9}  {_text(record)}"


def _text(payload: bytes) -> str:
    try:
        text = payload.decode()
    except UnicodeDecodeError:
        return repr(payload)
    return text if text.isprintable() else output.plain(text)
