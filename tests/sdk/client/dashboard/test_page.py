"""The page's data, and what a saved copy holds."""

from __future__ import annotations

import json
import re

from fleetfed_testing.replies import reply, reply_table

from fleetfed.sdk.client.dashboard import page
from fleetfed.sdk.client.dashboard.view import View
from fleetfed.shared.control.replies import QuarantineRow
from fleetfed.shared.wire.messages import Status

NOW = 1_800_000_000_000
HOSTILE = "</script><script>alert(1)</script><!--"


def data_of(copy: str) -> dict[str, object]:
    (text,) = re.findall(r'<script type="application/json" id="data">(.*?)</script>', copy, re.DOTALL)
    found = json.loads(text)
    assert isinstance(found, dict)
    return found


def test_saved_page_escapes_device_supplied_text() -> None:
    view = View(fleet="demo", operator="alice", quarantined=(reply(QuarantineRow, device=HOSTILE, reason=HOSTILE),))
    copy = page.saved_copy(view, now=NOW)
    assert copy.count("<script") == page.render().count("<script") == 2
    assert data_of(copy)["quarantined"] == [reply_table(QuarantineRow, device=HOSTILE, reason=HOSTILE)]
    assert data_of(copy)["saved"] == NOW


def test_page_loads_no_external_resources_and_has_a_strict_csp() -> None:
    text = page.render()
    assert not re.findall(r'(?:src|href)="(?!data:)', text)
    (policy,) = re.findall(r'Content-Security-Policy" content="(.*?)"', text)
    assert "default-src 'none'" in policy
    assert "unsafe" not in policy


def test_non_finite_numbers_serialize_to_valid_json() -> None:
    rounds = ({"round": 1, "loss": float("nan"), "metrics": [float("inf"), 0.5]},)
    assert json.loads(page.to_json({"rounds": rounds, "status": Status(state="idle", round=1, version=1)})) == {
        "rounds": [{"round": 1, "loss": None, "metrics": [None, 0.5]}],
        "status": json.loads(page.to_json(Status(state="idle", round=1, version=1))),
    }
