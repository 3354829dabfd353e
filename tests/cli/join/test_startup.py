"""What an upgrade with pip does with the settings that it has tried."""

from argparse import Namespace
from pathlib import Path
from unittest.mock import Mock

import pytest

from fleetfed.cli.join import startup
from fleetfed.cli.join.outcome import Check, Outcome
from fleetfed.shared.control.errors import CommandFailedError

OPTIONS = Namespace(upgrade_from=Path("old"), only=None, timeout=9, soak=0)


@pytest.fixture
def installation(monkeypatch):
    for name in ("systemd", "upgrade", "report"):
        monkeypatch.setattr(startup, name, Mock())
    startup.systemd.hand_over.return_value = startup.systemd.is_masked.return_value = False
    staged = Mock(**{"apply.return_value": True, "service.is_staged": True})
    staged.service.name = "device"
    return staged


def test_report_describes_the_service_that_runs_with_the_saved_settings(installation):
    startup.upgrade.upgrade.return_value = {"device": Outcome({Check.PROCESS: "", Check.DATA: ""})}
    startup.systemd.wait.return_value = Outcome({Check.PROCESS: "it exited"})
    startup.rejoin(OPTIONS, [installation])
    _, outcomes = startup.report.call_args.args
    assert outcomes[installation.service].checks == {Check.PROCESS: "it exited", Check.DATA: ""}


def test_rollback_deletes_the_tried_settings(installation):
    startup.upgrade.upgrade.side_effect = CommandFailedError("rolled back")
    with pytest.raises(CommandFailedError):
        startup.rejoin(OPTIONS, [installation])
    installation.service.delete_staged.assert_called_once()
    installation.keep_settings.assert_not_called()


@pytest.mark.parametrize("has_changes", [False, True])
def test_tried_settings_survive_the_check_of_the_old_release_until_they_are_saved(
    installation, monkeypatch, has_changes
):
    monkeypatch.setattr(startup, "start", Mock(return_value=({}, False)))
    installation.has_changes = has_changes
    startup.rejoin(Namespace(upgrade_from=None), [installation])
    assert installation.service.delete_staged.called == has_changes
