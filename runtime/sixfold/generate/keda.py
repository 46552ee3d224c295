"""Builds the ScaledObject with which KEDA scales a Deployment by the lag of its functions. Free of I/O.

Source: KEDA 2.21, "ScaledObject specification" and the scaler "Apache Kafka".
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from sixfold import topics
from sixfold.declaration import key_by
from sixfold.declaration.functions import AnyFunction
from sixfold.errors import UsageError


def build_scaled_object(
    functions: Iterable[AnyFunction],
    *,
    deployment: str,
    bootstrap: str,
    lag_per_pod: int,
    replicas_max: int,
    authentication: str | None = None,
) -> dict[str, Any]:
    """Returns a ScaledObject with a trigger for each topic that one of `functions` consumes.

    `bootstrap` is `HOST:PORT[,…]`. `authentication` names a TriggerAuthentication. Raises UsageError without a topic.
    """
    triggers = []
    for function in key_by.expand(functions):
        for topic in _list_trigger_topics(function):
            metadata = {
                "bootstrapServers": bootstrap,
                "consumerGroup": function.name,
                **({"topic": topic} if topic else {}),
                # With KEDA's default, `latest`, a group without offsets has a lag of 1 for each partition.
                "offsetResetPolicy": "earliest" if function.start.at == "earliest" else "latest",
                "lagThreshold": str(lag_per_pod),
            }
            reference = {"authenticationRef": {"name": authentication}} if authentication else {}
            triggers.append({"type": "kafka", "metadata": metadata, **reference})
    if not triggers:
        raise UsageError("expected a function that consumes events, found none; give the Deployment fixed `replicas`")
    return {
        "apiVersion": "keda.sh/v1alpha1",
        "kind": "ScaledObject",
        "metadata": {"name": deployment},
        "spec": {
            "scaleTargetRef": {"name": deployment},
            "minReplicaCount": 1,  # only a running function fires its timers and schedules, and they cause no lag
            "maxReplicaCount": replicas_max,
            "triggers": triggers,
        },
    }


def _list_trigger_topics(function: AnyFunction) -> list[str | None]:
    """Returns the topics whose lag is work for `function`. None stands for all in which its group has offsets.

    KEDA fails on a missing topic, so a retry topic that only a redrive creates is left out.
    """
    if function.topic_patterns:
        return [None]
    return [topic for topic in function.sources if topic != topics.TICKS.name]
