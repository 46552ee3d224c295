"""Output of `sixfold volume status` and `read`: nodes in their zones, durable LSN, records."""

from __future__ import annotations

from collections.abc import Iterator

from rich.columns import Columns
from rich.console import Group, RenderableType
from rich.panel import Panel
from rich.table import Table
from rich.text import Text

from sixfold.cli import output
from sixfold.machine.times import format_duration
from sixfold_functions.volume.client import ReadResult
from sixfold_functions.volume.protocol import quorum
from sixfold_functions.volume.tracker.status import BackupState, NodeState, ReplicaState, VolumeState

BAR_ROWS = 6
NODE_COLUMNS = 13
"""Width of a node. Six nodes fit side by side into a terminal of 80 columns."""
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
    "unknown": "yellow",
    "damaged": "magenta",
    "full": "red",
}


def render_volume(state: VolumeState) -> RenderableType:
    """Draws a volume: a bar for each node with its LSN and lag. `━` marks the durable LSN."""
    highest = max([state.durable_lsn, 1, *(node.complete_lsn for node in state.nodes)])
    groups = state.group_by_location()
    boxes = Columns(_render_location(location, nodes, state, highest) for location, nodes in groups.items())
    line = Text.assemble(
        ("━━ ", "bold cyan"), f"durable to LSN {state.durable_lsn}", f", epoch {state.epoch}: ", _render_health(state)
    )
    replicas = [_render_replica(replica) for replica in state.replicas]
    backups = [_render_backup(backup) for backup in state.backups] or _render_missing_backup(state)
    lines = [
        line,
        *_render_disk_warning(state),
        *_render_retained(state),
        *_render_replacement(state),
        *replicas,
        *backups,
    ]
    encryption = {True: " (encrypted)", False: " (not encrypted)", None: ""}[state.encrypted]
    return Group(Text.assemble((f"volume {state.volume}", "bold"), encryption), boxes, *lines)


def _render_health(state: VolumeState) -> Text:
    if state.is_quorum_unknown:
        return Text(f"quorum unknown: {state.describe_unknown_quorum()}. {state.describe_remedy()}", style="yellow")
    full = [node.node for node in state.nodes if node.state == "full"]
    if not state.writable and full:
        text = f"no writes: the disks of {', '.join(full)} are full, and a write needs {quorum.FOUR_OF_SIX.write} nodes"
        return Text(text, style="red")
    if not state.writable:
        return Text(
            f"no writes: {state.responding_nodes} of {len(state.nodes)} nodes respond{_format_joining(state)}, a write "
            f"needs {quorum.FOUR_OF_SIX.write}. {state.describe_remedy()}",
            style="red",
        )
    if state.has_no_writer:
        return Text(
            f"no writes: the last batch of a writer came {format_duration(state.writer_silent_s)} ago; check that one "
            "is running (volume.writer in sixfold status). Reads still work",
            style="red",
        )
    down = [node.node for node in state.nodes if node.state == "down"]
    unknown = [node.node for node in state.nodes if node.state == "unknown"]
    verb = "is" if len(down) == 1 else "are"
    return Text.assemble(
        ("writes and reads", "green"),
        (
            f"; {', '.join(down)} {verb} down: see sixfold status" if down else "",
            "yellow",
        ),
        (f"; no reply from {', '.join(unknown)}" if unknown else "", "yellow"),
    )


def _render_disk_warning(state: VolumeState) -> list[Text]:
    """Returns a warning line if the disk of a storage node is nearly full; otherwise an empty list."""
    free_bytes = {node.node: node.free_bytes for node in state.nodes if node.free_bytes is not None}
    low = {node: free for node, free in free_bytes.items() if free < FREE_BYTES_LOW}
    if not low:
        return []
    text = (
        f"the disks of {', '.join(low)} are nearly full: as little as {min(low.values()) / 1_000_000:,.0f} MB are "
        "free. Full ones accept no new records: free some space, or delete old records: sixfold volume retain --size SIZE"
    )
    return [Text.assemble(("▤  ", "bold red"), (text, "yellow"))]


def _render_backup(backup: BackupState) -> Text:
    text = f"backup {backup.url}: has all records up to LSN {backup.last_lsn}, "
    if backup.silent_s <= BACKUP_SILENT_S:
        return Text.assemble(("▣  ", "bold blue"), text, f"reported {format_duration(backup.silent_s)} ago")
    warning = f"no report for {format_duration(backup.silent_s)}; see its log (volume.backup in sixfold status)"
    return Text.assemble(("▣  ", "bold blue"), text, (warning, "red"))


def _render_missing_backup(state: VolumeState) -> list[Text]:
    if not state.durable_lsn:
        return []
    text = "no backup has reported any of these records; check that one is running (volume.backup in sixfold status)"
    return [Text.assemble(("▣  ", "bold blue"), (text, "yellow"))]


def _render_retained(state: VolumeState) -> list[Text]:
    """Returns a list with one status line, which shows the oldest LSN that the volume keeps and the size of its log.

    The list is empty if no records were deleted.
    """
    sizes = [node.log_bytes for node in state.nodes if node.log_bytes is not None]
    firsts = [node.first_lsn for node in state.nodes if node.first_lsn is not None]
    if max(firsts, default=1) == 1:
        return []
    text = f"records are kept from LSN {min(firsts)} on, by all nodes from {max(firsts)} on; a node's log takes "
    return [Text.assemble(("▤  ", "bold blue"), text, f"{max(sizes) / 1_000_000:,.1f} MB at most")]


def _render_replacement(state: VolumeState) -> list[Text]:
    """Describes a running replacement of a storage node, or a change of nodes that still waits for a write quorum."""
    if not state.replaced:
        return (
            []
            if state.is_membership_committed
            else [Text("⇄  a change of the nodes waits for a write quorum", style="yellow")]
        )
    (new,) = (node for node in state.nodes if node.node == state.replacement)
    percent = 100 * min(new.complete_lsn, state.durable_lsn) // max(state.durable_lsn, 1)
    text = (
        f"{state.replacement} is replacing {state.replaced}: it has {percent} % of the records; both sets of six "
        "nodes count"
    )
    return [Text.assemble(("⇄  ", "bold yellow"), text)]


def _render_replica(replica: ReplicaState) -> Text:
    lag = "lag not measured yet" if replica.lag_ms is None else f"lag {replica.lag_ms:.1f} ms"
    behind = f"{replica.lag} records behind" if replica.lag else "level"
    zone_clause = f" in zone {replica.zone}" if replica.zone else ""
    text = f"replica {replica.replica}{zone_clause}: at LSN {replica.applied_lsn}, {behind}, {lag}, reads from {replica.node}"
    return Text.assemble(("◇  ", "bold magenta"), text)


def _format_joining(state: VolumeState) -> str:
    names = [node.node for node in state.nodes if node.state == "joining"]
    cause = "are new or lost their logs" if state.replaced else "lost their logs"
    return f" ({', '.join(names)} {cause} and do not count until they have caught up)" if names else ""


def _render_location(location: str, nodes: list[NodeState], state: VolumeState, highest: int) -> RenderableType:
    bars = Table.grid(padding=(0, 1), expand=True)
    bars.add_row(*(_render_node(node, state.durable_lsn, highest) for node in nodes))
    return Panel(bars, title=Text(location), border_style="dim", padding=0, width=NODE_COLUMNS * max(len(nodes), 2))


def _render_node(node: NodeState, durable_lsn: int, highest: int) -> RenderableType:
    colour = _COLOURS.get(node.state, "white")
    filled = 0 if not node.complete_lsn else max(1, round(node.complete_lsn / highest * BAR_ROWS))
    durable = 0 if not durable_lsn else max(1, round(durable_lsn / highest * BAR_ROWS))
    rows: list[Text] = [Text(node.node, style="bold")]
    for row in range(BAR_ROWS, 0, -1):
        block = "████" if row <= filled else "░░░░"
        edge = Text("━━", style="bold cyan") if row == durable else Text("  ")
        rows.append(Text.assemble(edge, (block, colour if row <= filled else "dim"), edge))
    rows.append(Text(node.state, style=colour))
    rows.append(Text(f"{node.complete_lsn}"))
    rows.append(Text(f"-{node.lag}" if node.lag else "", style="yellow"))
    return Group(*rows)


def render_records(result: ReadResult) -> RenderableType:
    """Draws a table of records with their LSNs. A record that is not UTF-8 is shown as a Python bytes literal."""
    if not result.payloads:
        return Text(f"no durable records from LSN {result.first_lsn} on")
    table = Table(title=f"from node {result.node}", title_justify="left", box=None)
    table.add_column("LSN", no_wrap=True)
    table.add_column("Record", overflow="fold")
    for index, payload in enumerate(result.payloads):
        table.add_row(str(result.first_lsn + index), Text(_format_payload(payload)))
    return table


def format_pages(result: ReadResult) -> Iterator[str]:
    """Formats the records in `result` as plain text, one line each. Yields a few thousand lines at a time.

    It uses no table, because formatting a table of a million rows would take minutes.
    """
    yield f"from node {result.node}"
    for start in range(0, len(result.payloads), PAGE_ROWS):
        page = result.payloads[start : start + PAGE_ROWS]
        yield "\n".join(format_line(result.first_lsn + start + index, payload) for index, payload in enumerate(page))


def format_line(lsn: int, record: bytes) -> str:
    """Formats a record with its LSN."""
    return f"{lsn:>9}  {_format_payload(record)}"


def _format_payload(payload: bytes) -> str:
    try:
        text = payload.decode()
    except UnicodeDecodeError:
        return repr(payload)
    return text if text.isprintable() else output.escape_control(text)
