"""A small plan."""

from __future__ import annotations

from typing import Any

from fleetfed_testing.plans import flat_plan

from fleetfed.shared.wire.messages import Plan, Quantization

SIZES = (12, 5, 40)


def plan(**changes: Any) -> Plan:
    quantization = Quantization(bits=4, lane_bits=16, clips=(1.0, 1.0, 1.0), weight_cap=1)
    fields: dict[str, Any] = {"round": 1, "model_version": 1, "model_sha256": bytes(32), "dimension": 57}
    fields |= {"quantization": quantization, "opened": 0, "deadline": 1, "expires": 2, "nonce": bytes(16)}
    return flat_plan(**fields | changes)
