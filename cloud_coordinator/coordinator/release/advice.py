"""Why a candidate waits for its comparison, and what the operator can do about it. `GateWarnings` shows these."""

from typing import Final

NOT_VALIDATED_REASON: Final = "the validation set gave no score for the active release. See the coordinator's log"
NOT_ASKED_REASON: Final = (
    "the two rounds that asked for its comparison got too few updates. See `fleetfed round list` for the cause"
)
NOT_ANSWERED_REASON: Final = (
    "the devices sent no comparison. A masked sum has one only if each of its devices holds out an example and can "
    "evaluate. Give a new device more examples and a `holdout` above 0, or quarantine it"
)
NO_BALANCED_SCORE_REASON: Final = (
    "the devices sent no balanced accuracy, which tells learning from guessing. A masked sum has one only if each of "
    "its devices holds out an example, and has a trainer with predict_holdout()"
)
NOT_COMPARED_REASON: Final = (
    "nothing has compared it with the file that applications have. With differential privacy, or if the devices cannot "
    "compare, only a [validation] set can"
)
NOT_EVALUATED_REASON: Final = (
    "the round that was to compare it has failed, or could not open. See `fleetfed round list`"
)
NEAR_CHANCE_REASON: Final = (
    "the original scores near chance, so the fleet may have learned a wrong class order or input. If the data is "
    "right, start the rounds with --allow-low-score"
)
ADDED_CLASS_REASON: Final = (
    "it has an added class, and the scores may not cover the old ones. A [validation] set with all classes would"
)
