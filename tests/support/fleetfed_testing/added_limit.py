"""Give the policy, the plan and the model card of this process the must-understand field ``limit``.

No version knows that field, so it makes any other process too old. See `Build.with_addition`.
"""

from __future__ import annotations

import dataclasses

LIMITED_EPOCHS = 7
"""A plan with this many epochs sets the field."""
_CLASSES = {
    "fleetfed.shared.model.card.ModelCard",
    "fleetfed.shared.trust.policy.Policy",
    "fleetfed.shared.wire.messages.Plan",
}


def install() -> None:
    """Import the three classes with the field. Nothing may have imported them before."""
    from fleetfed.shared.wire.codec import MUST_UNDERSTAND

    dataclass = dataclasses.dataclass

    def dataclass_with_limit(cls=None, /, **options):
        if cls is None:
            return lambda cls: dataclass_with_limit(cls, **options)
        if f"{cls.__module__}.{cls.__name__}" in _CLASSES:
            cls.__annotations__["limit"] = "int"
            cls.limit = dataclasses.field(default=0, metadata=MUST_UNDERSTAND)
        return dataclass(cls, **options)

    dataclasses.dataclass = dataclass_with_limit
    from fleetfed.shared.model.card import ModelCard
    from fleetfed.shared.trust.policy import Policy
    from fleetfed.shared.trust.signer import Signer
    from fleetfed.shared.wire.messages import Plan

    dataclasses.dataclass = dataclass
    assert all("limit" in each.__dataclass_fields__ for each in (ModelCard, Policy, Plan))
    sign = Signer.sign

    def sign_with_limit(self, kind, body, **options):
        if isinstance(body, Plan) and body.trains and body.train.training.epochs == LIMITED_EPOCHS:
            body = dataclasses.replace(body, limit=1)
        return sign(self, kind, body, **options)

    Signer.sign = sign_with_limit
