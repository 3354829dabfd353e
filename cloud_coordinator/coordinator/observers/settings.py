"""Record which settings changed since the previous training round."""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import Final

from fleetfed.cloud_coordinator.coordinator.context import Context
from fleetfed.cloud_coordinator.coordinator.round.observer import Findings, Observer
from fleetfed.cloud_coordinator.coordinator.round.result import ClosedRound
from fleetfed.cloud_coordinator.coordinator.settings.rounds import RoundConfig
from fleetfed.shared.control.tables import Table, to_table

_LAST_SETTINGS_DOCUMENT: Final = "last_settings"
_MAX_REPORTED_CHANGES: Final = 6
_MAX_CHARACTERS_PER_CHANGE: Final = 80


@dataclass(kw_only=True, eq=False)
class SettingsObserver(Observer):
    """Compares each training round's settings with the previous training round's, ignoring ``rounds``."""

    context: Context

    def record(self, result: ClosedRound) -> Findings:
        """Add the changed settings to the round's row."""
        if not result.record.trains:
            return Findings()
        settings = _flatten(to_table(result.config))
        del settings["rounds"]
        # Defaults are not stored, so that a new setting after an upgrade is not reported as a change.
        defaults = _flatten(to_table(RoundConfig()))
        non_default = {name: value for name, value in settings.items() if value != defaults.get(name)}
        stored = self.context.store.document(_LAST_SETTINGS_DOCUMENT)
        previous = json.loads(stored) if stored else None
        if non_default == previous:
            return Findings()
        self.context.store.put_document(_LAST_SETTINGS_DOCUMENT, json.dumps(non_default).encode())
        if previous is None:
            return Findings()
        names = sorted(name for name in {*non_default, *previous} if non_default.get(name) != previous.get(name))
        changes = [f"{name} = {settings.get(name, 'null')}"[:_MAX_CHARACTERS_PER_CHANGE] for name in names]
        return Findings(report={"changed_settings": changes[:_MAX_REPORTED_CHANGES]})


def _flatten(table: Table, prefix: str = "") -> dict[str, str]:
    """Return each value as text, by its dotted name."""
    flat: dict[str, str] = {}
    for name, value in table.items():
        if isinstance(value, dict):
            flat |= _flatten(value, f"{prefix}{name}.")
        else:
            flat[prefix + name] = json.dumps(value, default=str)
    return flat
