"""Covers the five rules of releases under any order of rounds, scores, commands, outages, restarts and restores.

The machine keeps its own account of ancestry, withdrawals and reports, so the invariants do not depend on the log's.
"""

from dataclasses import replace

import pytest
from hypothesis import HealthCheck, Phase, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule, run_state_machine_as_test

from fleetfed.cloud_coordinator.coordinator.config import ReleaseConfig
from fleetfed.cloud_coordinator.coordinator.release import rules
from fleetfed.cloud_coordinator.coordinator.release.gate import Evidence, PairedScores
from fleetfed.cloud_coordinator.coordinator.release.log import ReleaseLog
from fleetfed.cloud_coordinator.coordinator.release.rollout import Verdict
from fleetfed.cloud_coordinator.coordinator.release.rules import Wait
from fleetfed.shared.wire import codec
from fleetfed.shared.wire.decisions import Holds
from fleetfed.shared.wire.lineage import NEXT_VERSION, Lineage, Start
from fleetfed.shared.wire.metric import Metric
from tests.cloud_coordinator.coordinator.release.test_log import release

CONFIG = ReleaseConfig(every=1)
REPORTERS = {"a": "north", "b": "north"}
VERDICTS = {"good": Verdict(5, 5), "worse": Verdict(5, 5, {"model_worse": 5}), "silent": Verdict()}
PICK = st.integers(0, 5)


def stored(value):
    return codec.decode(type(value), codec.encode(value), limit=1 << 20)


class Releases(RuleBasedStateMachine):
    def __init__(self):
        super().__init__()
        self.log = ReleaseLog(lineage=Lineage(starts=(Start(version=1),))).add(release(1), now=1)
        self.backup = self.log
        self.parents = {1: 0}
        self.withdrawn = set()
        self.failed = {}
        self.for_all = [1]
        self.has_wrong_unit = False
        self.is_held = False

    @property
    def latest(self):
        return max(self.parents)

    @property
    def active(self):
        return self.log.named[-1].version

    def ancestors(self, version):
        return {version} | self.ancestors(self.parents[version]) if version else set()

    def new_in(self, version, versions):
        return (self.ancestors(version) - self.ancestors(self.active)).intersection(versions)

    def pick(self, back):
        return sorted(self.parents)[-1 - back % len(self.parents)]

    def change(self, log):
        if log.named != self.log.named:
            assert log.decided > self.log.decided, "devices follow only a later decision"
        if log.named[-1].version != self.active:
            self.for_all.append(log.named[-1].version)
        self.log = log
        self.withdrawn.discard(self.active)

    def automatically(self, log):
        """Check rules 2 to 4 on whatever a change without an operator has newly released."""
        for new in (each for each in log.named if (each.version, each.is_canary) not in self.offered):
            assert not self.new_in(new.version, self.withdrawn), "rule 2"
            assert self.log.canary is None or new.version == self.log.canary.release.version, "rule 3"
            assert (self.is_held, self.has_wrong_unit) == (False, False), "rule 4"
            if self.log.canary is None and (failed := self.new_in(new.version, self.failed)):
                assert (new.sites, new.sample) in [self.failed[version] for version in failed], "rule 2"
        self.change(log)

    @property
    def offered(self):
        return {(each.version, each.is_canary) for each in self.log.named}

    def decide(self, version, gain, doubt=""):
        if not rules.is_due(self.log, version, CONFIG, is_last=True):
            return
        scores = None
        if gain is not None:
            scores = PairedScores(
                metric=Metric.ACCURACY, candidate=0.5 + gain, release=0.5, release_version=self.active, held_out=True
            )
        facts = {"continues_release": True, "arrived_trained": True, "lacks_old_classes": doubt == "added class"}
        original = min(self.ancestors(version)) if doubt == "near chance" else 0
        if original in self.ancestors(self.active) - {self.active}:
            doubt = ""
        evidence = Evidence(version=version, scores=scores, near_chance_original=original, **facts)
        decision = rules.decide(self.log, evidence, CONFIG)
        log = rules.apply(self.log, decision, None if decision.rejection else release(version), CONFIG, 0)
        if doubt or gain is None or gain < 0:
            assert log.named == self.log.named, "rule 1"
        if log.named == self.log.named and (gain is None or gain > 0):
            assert rules.waits(log), "rule 4"
        self.automatically(log)

    @rule(
        gain=st.sampled_from([0.1, 0.1, 0.1, -0.1, None]),
        doubt=st.sampled_from(["", "", "", "", "near chance", "added class"]),
    )
    def train(self, gain, doubt):
        self.parents[self.latest + 1] = self.latest
        self.decide(self.latest, gain, doubt)

    @rule(back=st.none() | PICK)
    def publish_or_roll_the_model_back(self, back):
        source = 0 if back is None else self.pick(back)
        self.parents[self.latest + 1] = source
        self.log = replace(self.log, lineage=self.log.lineage.with_start(self.latest, source), waiting=0)

    @rule(back=PICK, is_canary=st.booleans())
    def promote(self, back, is_canary):
        version = self.pick(back)
        if not is_canary:
            given = {*self.for_all, *(each.version for each in self.log.named)}
            self.withdrawn.update(each for each in given | self.log.usable_versions if each > version)
        chosen = release(version, sites=(f"site-{back}",) * is_canary)
        self.change(rules.promote(self.log, chosen, 0))
        assert self.log.named[0].version == version, "rule 5"
        assert (self.log.canary is not None) == is_canary, "rule 3"

    @precondition(lambda self: self.log.rollback_target)
    @rule()
    def roll_back(self):
        target = self.log.rollback_target
        assert target.version in {each.version for each in self.log.needed}, "rule 5"
        assert target.version not in self.withdrawn, "rule 2"
        self.withdrawn.add(self.log.named[0].version)
        self.change(rules.roll_back(self.log, target, "", 0))
        assert [each.version for each in self.log.named] == [target.version], "rule 5"

    @precondition(lambda self: rules.trial_end_time(self.log, CONFIG) is not None)
    @rule(verdict=st.sampled_from(list(VERDICTS)))
    def end_trial(self, verdict):
        canary = self.log.canary.release
        if verdict == "worse":
            self.failed[canary.version] = (canary.sites, canary.sample or canary.sha256)
        self.automatically(rules.end_trial(self.log, VERDICTS[verdict], 0))
        if self.log.canary is not None:
            assert rules.waits(self.log), "rule 4"

    @precondition(lambda self: rules.freed_candidate(self.log))
    @rule()
    def decide_the_waiting_candidate(self):
        self.decide(self.log.waiting, 0.1)

    @rule(held=st.booleans())
    def hold(self, held):
        self.has_wrong_unit &= held or self.is_held
        self.is_held = held
        self.log = replace(self.log, held=True) if held else rules.resume(self.log)

    @rule(state=st.sampled_from(["wrong unit", "silent", "corrected"]))
    def hear_from_devices(self, state):
        if state != "silent":
            self.has_wrong_unit = state == "wrong unit" and not self.log.ignores_wrong_unit
        reporting = REPORTERS if state == "wrong unit" else {}
        self.log = rules.track_wrong_unit(self.log, reporting, devices=10, is_resolved=lambda *_: state == "corrected")

    @rule(backs_up=st.booleans())
    def restart(self, backs_up):
        self.log = stored(self.log).with_history([])
        if backs_up:
            self.backup = self.log

    @rule(decisions_first=st.booleans())
    def restore(self, decisions_first):
        """The fleet returns its manifest and its signed decisions, in either order."""
        named, holds = self.log.named, stored(self.log.holds)
        log = self.backup.adopt_holds(holds) if decisions_first else self.backup
        log = log if log.named == named else log.adopt(named)
        self.log = self.backup = log if decisions_first else log.adopt_holds(holds)
        assert self.offered == {(each.version, each.is_canary) for each in named}, "rule 5"
        self.for_all = [self.active]

    @invariant()
    def every_wait_is_shown_until_its_cause_ends(self):
        waits = rules.waits(self.log)
        assert (Wait.HOLD in waits, Wait.WRONG_UNIT in waits) == (self.is_held, self.has_wrong_unit), "rule 4"
        assert (Wait.WITHDRAWN in rules.holds(self.log)) == bool(self.new_in(self.latest, self.withdrawn)), "rule 2"

    @invariant()
    def devices_learn_of_every_withdrawal(self):
        assert all(map(self.log.named[-1].rolls_back, self.withdrawn)), "rule 5"

    @invariant()
    def recent_releases_keep_their_files(self):
        if self.for_all == sorted(self.for_all) and len(self.for_all) <= len(self.log.records) <= 5:
            assert set(self.for_all) <= {each.version for each in self.log.needed}, "rule 5"


def search(examples):
    chosen = settings(
        max_examples=examples,
        stateful_step_count=30,
        phases=[Phase.generate],
        database=None,
        report_multiple_bugs=False,
        suppress_health_check=list(HealthCheck),
    )
    run_state_machine_as_test(Releases, settings=chosen)


@pytest.mark.parametrize("examples", [3, pytest.param(150, marks=pytest.mark.long)])
def test_rules_hold_in_any_order_of_events(examples):
    search(examples)


def older_promotion_withdraws_nothing(patch):
    def promote(log, release, now, *, withdraws=None):
        return (log if withdraws is None else log.withdraw(log.named[0].version, "")).add(release, now=now)

    patch.setattr(rules, "promote", promote)


def run_overtakes_a_canary(patch):
    apply = rules.apply

    def overtake(log, decision, release, config, now):
        return log.add(release, now=now) if release and log.canary else apply(log, decision, release, config, now)

    patch.setattr(rules, "apply", overtake)


def silence_ends_the_wait(patch):
    track = rules.track_wrong_unit
    patch.setattr(
        rules,
        "track_wrong_unit",
        lambda log, reporting, **facts: track(log, reporting, **facts | {"is_resolved": lambda *_: True}),
    )


def doubts_only_warn(patch):
    decide = rules.decide
    patch.setattr(
        rules, "decide", lambda log, facts, config: decide(log, replace(facts, arrived_trained=False), config)
    )


def only_one_older_file_is_kept(patch):
    patch.setattr(ReleaseLog, "needed", property(lambda log: (*log.named, *filter(None, [log.rollback_target]))))


def restore_loses_the_lineage(patch):
    patch.setattr(
        ReleaseLog,
        "holds",
        property(
            lambda log: Holds(
                held=log.held, rolled_back=log.withdrawn_ancestor(NEXT_VERSION), wrong_unit=log.wrong_unit
            )
        ),
    )


@pytest.mark.long
@pytest.mark.parametrize(
    ("fault", "broken"),
    [
        (doubts_only_warn, "rule 1"),
        (older_promotion_withdraws_nothing, "rule [25]"),
        (restore_loses_the_lineage, "rule 2"),
        (run_overtakes_a_canary, "rule 3"),
        (silence_ends_the_wait, "rule 4"),
        (only_one_older_file_is_kept, "rule 5"),
    ],
)
def test_search_finds_a_fault(monkeypatch, fault, broken):
    fault(monkeypatch)
    with pytest.raises(AssertionError, match=broken):
        search(500)
