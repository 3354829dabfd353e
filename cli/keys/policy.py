"""`fleetfed keys policy`: show and change the policy that every plan must satisfy."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from pathlib import Path

import click

from fleetfed.cli import output
from fleetfed.cli.keys.trust import finish, key_option, open_owners
from fleetfed.cli.options.common import coordinator_optional, key_directory_option, operator_of_fleet, operator_option
from fleetfed.cli.options.model_files import imported
from fleetfed.cloud_coordinator.authority.keys.keyring import Keyring
from fleetfed.cloud_coordinator.authority.keys.owners import Owners
from fleetfed.cloud_coordinator.authority.keys.policy import with_model, with_settings
from fleetfed.cloud_coordinator.authority.keys.provision import provision_identities
from fleetfed.cloud_coordinator.authority.keys.trust_files import render_policy
from fleetfed.shared.clock import unix_ms
from fleetfed.shared.control.errors import CommandFailedError
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.trust import files, tuf
from fleetfed.shared.trust.keys import SigningKey
from fleetfed.shared.trust.policy import DEFAULT_MINIMUM_COHORT, OtherCards, Policy, masking_warning
from fleetfed.shared.wire import limits
from fleetfed.shared.wire.messages import Mode


@click.group(epilog=output.example("fleetfed keys policy show", "fleetfed keys policy set minimum_cohort=20"))
def policy() -> None:
    """Show or change the policy that every plan must satisfy."""


@policy.command(epilog=output.example("fleetfed keys policy show"))
@key_directory_option
@output.json_option
def show(directory: Path, as_json: bool) -> None:
    """Print the active policy exactly as the owners signed it."""
    _, owners = open_owners(directory)
    if as_json:
        output.print_json(owners.policy)
    else:
        print(render_policy(owners.policy), end="")
    if owners.next_policy != owners.policy:
        click.echo("A change to this policy is waiting for signatures; see `fleetfed keys status`.", err=True)


_publish_option = operator_option("the policy is published as soon as it has enough signatures")


@policy.command(
    name="set",
    epilog=output.example(
        "fleetfed keys policy set minimum_cohort=20 privacy.max_epsilon=8",
        "fleetfed keys policy set modes=plain,secure",
        "fleetfed keys policy set policy.toml --key targets-1.key",
    ),
)
@click.argument("changes", nargs=-1, required=True, metavar="NAME=VALUE... | FILE")
@key_option
@_publish_option
@key_directory_option
@output.json_option
def set_(changes: tuple[str, ...], keys: tuple[str, ...], operator: Path | None, directory: Path, as_json: bool) -> int:
    """Change policy settings, or replace the policy with FILE.

    The change is signed with the available keys. Run `fleetfed keys policy show` to list the settings, and see
    docs/reference/trust.md for what each one protects.

    Devices reject plans that are weaker than the policy. The coordinator adopts stricter modes, minimum_cohort and
    minimum_owners. For other settings, tighten the coordinator's configuration first.
    """
    keyring, owners = open_owners(directory)
    if len(changes) == 1 and "=" not in changes[0]:
        try:
            new_policy = files.parse_policy(Path(changes[0]).read_text("utf-8-sig"), where=changes[0])
        except (OSError, UnicodeDecodeError) as error:
            raise ConfigError(f"cannot read {changes[0]}: {error}. Specify a policy file or NAME=VALUE.") from error
    else:
        new_policy = with_settings(owners.next_policy, changes)
    warn_of_plain_rounds(new_policy)
    return _sign(keyring, owners, new_policy, keys, operator, as_json)


@policy.command(epilog=output.example("fleetfed keys policy require-masks"))
@click.option(
    "--minimum-cohort",
    type=click.IntRange(2, limits.MAX_COHORT_DEVICES),
    help=(
        f"Minimum number of devices in a secure sum.  [default: the policy's, or {DEFAULT_MINIMUM_COHORT} if that is 1]"
    ),
)
@key_option
@_publish_option
@key_directory_option
@output.json_option
def require_masks(
    minimum_cohort: int | None, keys: tuple[str, ...], operator: Path | None, directory: Path, as_json: bool
) -> int:
    """Turn secure aggregation on, and forbid plain rounds.

    This takes effect in the next round. The command changes nothing if a site has fewer devices than the
    minimum cohort, because that site could no longer train.
    """
    keyring, owners = open_owners(directory)
    before = owners.next_policy
    if minimum_cohort is None:
        minimum_cohort = DEFAULT_MINIMUM_COHORT if before.minimum_cohort == 1 else before.minimum_cohort
    if minimum_cohort < before.minimum_cohort:
        raise ConfigError(
            f"--minimum-cohort is {minimum_cohort}, but the policy already requires {before.minimum_cohort}. To lower "
            "it, use `fleetfed keys policy set`"
        )
    operator = operator_of_fleet(operator, keyring.fleet)
    if operator is None:
        raise ConfigError("cannot count the fleet's devices without its operator.toml. Specify it with --config")
    _require_devices(operator, minimum_cohort)
    new_policy = dataclasses.replace(before, modes=(Mode.SECURE,), minimum_cohort=minimum_cohort)
    code = _sign(keyring, owners, new_policy, keys, operator, as_json, must_publish=True)
    if not code and not as_json:
        print(f"From the next round, updates are masked, and each sum has at least {minimum_cohort} devices.")
    return code


def _require_devices(operator: Path, cohort: int) -> None:
    from fleetfed.sdk.client.site_sizes import count_sites

    sites = count_sites(operator)
    problems = [str(site) for site in sites if site.devices < cohort]
    if not sites:
        problems.append("the fleet has none")
    if problems:
        raise CommandFailedError(
            f"masks need {cohort} available devices per site, but {', and '.join(problems)}. Nothing has changed. "
            "See `fleetfed fleet devices`. Add devices with `fleetfed invite device`, or lower --minimum-cohort"
        )


def warn_of_plain_rounds(policy: Policy) -> None:
    """Print a warning unless the policy requires masks."""
    warning = masking_warning(policy)
    if warning:
        click.echo(f"warning: {warning}", err=True)


@policy.command(epilog=output.example("fleetfed keys policy allow-model cnn.tflite"))
@click.argument("models", nargs=-1, required=True, metavar="FILE...", type=click.Path(path_type=Path, dir_okay=False))
@key_option
@_publish_option
@key_directory_option
@output.json_option
def allow_model(
    models: tuple[Path, ...], keys: tuple[str, ...], operator: Path | None, directory: Path, as_json: bool
) -> int:
    """Allow a new architecture or externally trained weights.

    FILE is a .tflite, .keras or .toml file, or the name of a built-in model. A model file is code that runs on
    every device, and this command loads a Keras file next to your keys. So allow only files that you trust.

    The command signs the change with the available keys and lists any keys that still need to sign.
    """
    keyring, owners = open_owners(directory)
    before = owners.next_policy
    after = before
    for path in models:
        with imported(path) as source:
            after = with_model(after, source)
    code = _sign(keyring, owners, after, keys, operator, as_json)
    if before.other_cards is OtherCards.FIRST and not before.cards and len(models) == 1:
        click.echo(
            "The policy does not list the fleet's first model. Allow that model too if you may want to roll back to "
            "it.",
            err=True,
        )
    return code


def _sign(
    keyring: Keyring,
    owners: Owners,
    new_policy: Policy,
    keys: Sequence[str],
    operator: Path | None,
    as_json: bool,
    *,
    must_publish: bool = False,
) -> int:
    """Stage and sign a policy, and publish it once it is complete; repeating this changes nothing."""
    from fleetfed.sdk.client.trust_exchange import deliver_bundle

    # Check --config first, so that a wrong file does not leave a staged policy behind.
    operator = operator_of_fleet(operator, keyring.fleet)
    published = False
    signers = [SigningKey.open(name) for name in keys]
    staged = owners.next_policy
    targets_keys = tuf.keys_of(owners.root.signed, tuf.Targets.type)
    before = owners.policy
    for path, key in zip(keys, signers, strict=True):
        if key.id not in targets_keys and owners.staged(tuf.Root) is None:
            raise ConfigError(
                f"{path} is not a `targets` key; sign with one of: "
                f"{', '.join(targets_key.name for targets_key in targets_keys.values())}"
            )
    if is_new := dataclasses.replace(new_policy, version=staged.version) != staged:
        owners.stage_targets(now=unix_ms(), policy=new_policy)
    missing = owners.sign(signers)
    if operator is not None and not missing:
        # If the coordinator cannot be reached, it finds the policy in its identity directory.
        provision_identities(keyring, owners, keyring.members)
        with coordinator_optional():
            deliver_bundle(operator, owners.bundle())
            published = True
        if must_publish and not published:
            raise CommandFailedError("the policy is signed, but the fleet does not have it yet. Repeat the command")
    changed = is_new or owners.policy != before
    return finish(
        keyring, owners, missing, as_json, published=published, policy=owners.next_policy.version, changed=changed
    )
