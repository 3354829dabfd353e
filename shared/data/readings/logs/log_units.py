"""Convert between units that differ in their SI prefixes. Grafana writes ``900 W`` and ``1.2 kW`` in one column."""

from __future__ import annotations

import re
from typing import Final

_PREFIXED_UNIT_PATTERN: Final = re.compile(r"([µμmhkMG]?)(W|Wh|V|VA|var|A|Ah|Hz|Pa|bar|J|N|Ω|g|m|s|L|B)")
_TEMPERATURE_PATTERN: Final = re.compile(r"(?:\W|º|deg\W?)?(C|F|K|celsius|fahrenheit|kelvin)", re.IGNORECASE)
_SI_PREFIX_FACTORS: Final = {"µ": 1e-6, "μ": 1e-6, "m": 1e-3, "": 1.0, "h": 1e2, "k": 1e3, "M": 1e6, "G": 1e9}


def convert(value: float, unit: str, target_unit: str) -> float | None:
    """Convert a value to another SI prefix; None if the units differ in more than that."""
    if unit == target_unit:
        return value
    source = _PREFIXED_UNIT_PATTERN.fullmatch(unit)
    target = _PREFIXED_UNIT_PATTERN.fullmatch(target_unit)
    if not (source and target and source[2] == target[2]):
        return None
    return value * _SI_PREFIX_FACTORS[source[1]] / _SI_PREFIX_FACTORS[target[1]]


def contradicts(unit: str, target_unit: str) -> bool:
    """Return whether two units are known to measure one quantity on different scales, such as °F and degC."""
    scales = [_TEMPERATURE_PATTERN.fullmatch(each) for each in (unit, target_unit)]
    if scales[0] and scales[1]:
        return scales[0][1][0].upper() != scales[1][1][0].upper()
    return convert(1.0, unit, target_unit) not in (None, 1.0)
