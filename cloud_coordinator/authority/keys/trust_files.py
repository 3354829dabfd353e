"""Write the TOML files that members parse with `fleetfed.shared.trust.files`."""

from __future__ import annotations

from fleetfed.shared import toml_text
from fleetfed.shared.trust.policy import Policy
from fleetfed.shared.trust.verifier import Authority
from fleetfed.shared.wire.codec import written_fields


def render_policy(policy: Policy) -> str:
    """Return the text of ``policy.toml``, without unused settings that older members do not know."""
    table = {name: value for name, value in written_fields(policy).items() if value is not None}
    if policy.privacy is not None:
        table["privacy"] = written_fields(policy.privacy)
    hashes = {name: [digest.hex() for digest in table[name]] for name in ("cards", "models")}
    return toml_text.dumps(table | hashes)


def render_authorities(authorities: dict[str, Authority]) -> str:
    """Return the text of ``authorities.toml``."""
    entries = [
        {
            "name": name,
            "key": authority.public_key.hex(),
            "roles": [role.name.lower() for role in sorted(authority.roles)],
        }
        for name, authority in authorities.items()
    ]
    return toml_text.dumps({"authority": entries})
