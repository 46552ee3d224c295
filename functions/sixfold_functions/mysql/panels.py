"""The dashboard's panel for databases: their servers, and the six copies of their logs."""

from __future__ import annotations

from collections.abc import Sequence

from sixfold.dashboard import blocks
from sixfold.dashboard.blocks import (
    Action,
    Block,
    Cell,
    Code,
    DescriptionList,
    Page,
    QuorumNode,
    Status,
    Table,
    Tone,
    link,
)
from sixfold.dashboard.panel import Panel, View
from sixfold.errors import unknown_name_error
from sixfold_events.types.mysql import DatabaseDefined, DatabaseServerReported
from sixfold_functions.mysql import checks, client, election, topics

_STATUS_TIMEOUT_S = 1.0
"""A page does not wait for slow storage nodes, because it asks again with each refresh."""
_TONES: dict[str, Tone] = {
    election.PRIMARY: "good",
    election.REPLICA: "good",
    election.STOPPED: "bad",
    client.SILENT: "bad",
}


def _summarize_status(state: client.DatabaseStatus) -> Status:
    if not state.volume.writable and not state.volume.is_quorum_unknown:
        return Status("no quorum", "bad")
    if not state.primary:
        return Status("no primary", "bad")
    if state.volume.is_quorum_unknown:
        return Status("quorum unknown", "warning")
    has_all_nodes = state.volume.responding_nodes == len(state.volume.nodes)
    if has_all_nodes and all(_TONES.get(server.role) == "good" for server in state.servers):
        return Status("available", "good")
    return Status("degraded", "warning")


def _build_promotion_action(
    view: View, database: DatabaseDefined, server: DatabaseServerReported, primary: str
) -> Action | None:
    if server.role != election.REPLICA:
        return None

    async def promote(_text: str) -> str:
        return f"{await client.promote(view.process, database, server.server)} is the primary of {database.name}."

    about = {"Database": database.name, "Volume": database.volume, "Primary now": primary, "New primary": server.server}
    return view.action(
        "Promote", promote, about=about, confirm="Change the primary? Open transactions are rolled back."
    )


def _build_activity_table(servers: Sequence[DatabaseServerReported]) -> Table:
    rows: list[Sequence[Cell]] = [
        (
            server.server,
            activity.version,
            f"{activity.connections:,} of {activity.connections_max:,}",
            activity.running_connections,
            activity.rejected_connections,
            activity.queries,
            activity.slow_queries,
            activity.deadlocks,
        )
        for server in servers
        if (activity := server.activity)
    ]
    columns = ("Server", "MariaDB", "Connections", "Running", "Rejected", "Queries", "Slow queries", "Deadlocks")
    return Table("Activity since each server's start", columns, rows)


async def _show(view: View) -> Page:
    process = view.process
    if not (name := view.query.get("name")):
        rows: list[Sequence[Cell]] = [
            (
                link(status.name, "databases", name=status.name),
                _summarize_status(status),
                Code(status.address),
                status.primary,
                sum(server.role == election.REPLICA for server in status.servers),
                f"{status.volume.responding_nodes} of {len(status.volume.nodes)}",
            )
            for status in await client.list_statuses(process, timeout_s=_STATUS_TIMEOUT_S)
        ]
        columns = ("Database", "Status", "Address", "Primary", "Replicas", "Nodes")
        return Page("Databases", [Table("", columns, rows, "No databases. See: sixfold mysql --help")], refresh_s=5.0)
    definitions = await topics.load_definitions(process.require_bus(), process.registry)
    if name not in definitions:
        raise unknown_name_error("database", name[:200], definitions, "the panel Databases lists all")
    database = definitions[name]
    state = await client.status(process, database, timeout_s=_STATUS_TIMEOUT_S)
    facts: dict[str, Cell] = {
        "Address": Code(state.address),
        "Last durable transaction": Code(state.gtid),
        "Volume": link(database.volume, "volumes", name=database.volume),
        "Settings": [Code(f"{name}={value}") for name, value in database.settings.items()],
        "Published tables": [Code(subscription.table) for subscription in database.rows],
    }
    servers = [
        (
            server.server,
            Status(server.role, _TONES.get(server.role, "busy")),
            Code(server.gtid),
            server.lag_ms,
            server.message,
            _build_promotion_action(view, database, server, state.primary),
        )
        for server in state.servers
    ]
    nodes = [
        QuorumNode(node.node, node.location, blocks.status(node.state), node.complete_lsn)
        for node in state.volume.nodes
    ]
    durable_lsn = state.volume.durable_lsn
    page_blocks: list[Block] = [
        DescriptionList("", facts),
        Table("Servers", ("Server", "Role", "Transaction", "Lag, ms", "Message", "Actions"), servers),
        *([_build_activity_table(state.servers)] if any(server.activity for server in state.servers) else []),
        *(blocks.Note(warning, "warning") for warning in checks.list_warnings(state)),
        blocks.Quorum("Nodes of its log", nodes, durable_lsn, f"commits are durable up to LSN {durable_lsn:,}"),
    ]
    return Page(name, page_blocks, _summarize_status(state), [link("Databases", "databases")])


panel = Panel(name="databases", title="Databases", group="Storage", show=_show)
