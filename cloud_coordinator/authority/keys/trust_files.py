"""Write the TOML files that members parse with `fleetfed.shared.trust.files`."""

from __future__ import annotations

from dataclasses import asdict

import tomli_w

from fleetfed.shared.trust.policy import Policy
from fleetfed.shared.trust.verifier import Authority


def render_policy(policy: Policy) -> str:
    """Return the text of ``policy.toml``, with every setting."""
    table = {name: value for name, value in asdict(policy).items() if value is not None}
    hashes = {name: [each.hex() for each in table[name]] for name in ("cards", "models")}
    return tomli_w.dumps(table | hashes, indent=2)


def render_authorities(listed: dict[str, Authority]) -> str:
    """Return the text of ``authorities.toml``."""
    entries = [
        {"name": name, "key": each.public_key.hex(), "roles": [role.name.lower() for role in sorted(each.roles)]}
        for name, each in listed.items()
    ]
    return tomli_w.dumps({"authority": entries}, indent=2)
