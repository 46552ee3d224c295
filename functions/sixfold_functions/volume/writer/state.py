"""State shared by the parts of a volume's writer: settings, protocol state, clients."""

from __future__ import annotations

import random
from dataclasses import dataclass

from sixfold import clock as clocks
from sixfold.bus.base import Bus
from sixfold_events.type_registry import TypeRegistry
from sixfold_functions.volume import node_client
from sixfold_functions.volume.protocol import placement, recovery, sequencer, tracker
from sixfold_functions.volume.settings import WriterSettings
from sixfold_functions.volume.writer import announcer, append_queue, redo_sender, repair


@dataclass(frozen=True, kw_only=True)
class WriterState:
    """The settings, clients and protocol objects of one `VolumeWriter`, bundled for the modules that do its work."""

    volume: str
    name: str
    """The writer's name, for messages."""
    source: str
    """CloudEvents source of the writer's events."""
    topics: placement.Topics
    settings: WriterSettings
    bus: Bus
    registry: TypeRegistry
    clock: clocks.Clock
    rng: random.Random
    recovery: recovery.Recovery
    tracker: tracker.QuorumTracker
    sequencer: sequencer.Sequencer[append_queue.Waiter]
    sender: redo_sender.PartitionSender
    redo: redo_sender.RedoSender
    client: node_client.NodeClient
    repairer: repair.GapRepair
    announcer: announcer.Announcer
    changed: append_queue.ChangeSignal
    """Set at each acknowledgement of a storage node, and at each tick of the writer."""
