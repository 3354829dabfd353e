"""The errors of operators' commands."""

from __future__ import annotations

import pytest

from fleetfed.shared.control.errors import RejectedError


@pytest.mark.parametrize(("detail", "shown"), [("no round is open", "no round is open"), ("", "no_round")])
def test_rejection_message_uses_detail_and_falls_back_to_label(detail: str, shown: str) -> None:
    assert str(RejectedError("no_round", detail)) == f"the coordinator rejected the command: {shown}"
