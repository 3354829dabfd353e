"""`fleetfed broker`: run the embedded broker, or configure and check an external one."""

from __future__ import annotations

import dataclasses
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path

import click

from fleetfed.broker.config import BrokerConfig, broker_tls, load_config
from fleetfed.broker.engines import Engine, render_permissions
from fleetfed.broker.inventory import Inventory, load_inventory
from fleetfed.broker.mosquitto import find_mosquitto, probe_version
from fleetfed.broker.render import acl_warnings, render
from fleetfed.cli import exits, output
from fleetfed.cloud_coordinator.authority.keys.inventory import inventory_of
from fleetfed.cloud_coordinator.authority.keys.keyring import Keyring
from fleetfed.shared.control.operator_file import SEARCH_ORDER, operator_file
from fleetfed.shared.system.logs import LOG_FORMATS, configure_logging
from fleetfed.shared.wire.topics import MemberKind


@click.group(epilog=output.example("fleetfed broker run --config broker.toml"))
def broker() -> None:
    """Run the embedded broker, or configure and check an external one."""


@broker.command(epilog=output.example("fleetfed broker run --config broker.toml"))
@click.option(
    "--config",
    "-c",
    "config_path",
    type=click.Path(path_type=Path, dir_okay=False),
    default=Path("broker.toml"),
    show_default=True,
    help="Configuration file of the broker.",
)
@click.option(
    "--log-format", type=click.Choice(LOG_FORMATS), default=LOG_FORMATS[0], show_default=True, help="Log format."
)
def run(config_path: Path, log_format: str) -> int:
    """Run the embedded broker.

    Stop it with SIGTERM or Ctrl-C. SIGHUP reloads its files.

    The embedded broker is for demos and tests. It listens only on loopback. Use Mosquitto for other machines.
    """
    import asyncio

    from fleetfed.broker.embedded.service import run_broker

    configure_logging("broker", log_format=log_format)
    asyncio.run(run_broker(load_config(config_path)))
    return 0


@broker.command(
    name="render",
    epilog=output.example(
        "fleetfed broker render --keys keys --identity keys/identities/broker --out /etc/mosquitto/fleetfed",
        "fleetfed broker render --keys keys --site north --config north.toml --out north",
        "fleetfed broker render --inventory inventory.toml --config broker.toml --out out",
        "fleetfed broker render --for rabbitmq --keys keys --out /etc/rabbitmq",
        "fleetfed broker render --for aws-iot --arn arn:aws:iot:eu-west-1:123456789012 --keys keys --out policies",
    ),
)
@click.option("--keys", type=click.Path(path_type=Path, file_okay=False), help="Read the members from a key directory.")
@click.option(
    "--inventory",
    type=click.Path(path_type=Path, dir_okay=False, exists=True),
    help="Read the members from an inventory.toml.",
)
@click.option(
    "--for",
    "engine",
    type=click.Choice([str(engine) for engine in Engine]),
    default=str(Engine.MOSQUITTO),
    show_default=True,
    help="Target broker. For brokers other than Mosquitto, only users and permissions are written.",
)
@click.option("--arn", default="", help="Region and account for aws-iot: arn:aws:iot:REGION:ACCOUNT.")
@click.option(
    "--site", "sites", multiple=True, help="With --keys: a site that this broker serves. Repeatable.  [default: all]"
)
@click.option(
    "--any-device",
    "open_devices",
    is_flag=True,
    help="Allow any device with a valid certificate instead of listing each device.",
)
@click.option("--exact", is_flag=True, help="Never use ACL patterns, even for sites with more than 1,000 devices.")
@click.option("--topic-prefix", help="The members' topic_prefix.  [default: none, or the inventory's]")
@click.option("--client-id-prefix", help="The members' client_id_prefix.  [default: none, or the inventory's]")
@click.option(
    "--config",
    "-c",
    "config_path",
    type=click.Path(path_type=Path, dir_okay=False),
    help="Path of a broker.toml with the address, the TLS files and the limits.",
)
@click.option(
    "--identity",
    type=click.Path(path_type=Path, file_okay=False),
    help="Identity directory of the broker (an alternative to --config).",
)
@click.option(
    "--listen-address",
    "host",
    default="",
    help="Address to listen on (with --identity). By default, all IPv4 and IPv6 addresses.",
)
@click.option(
    "--broker-port",
    "port",
    type=click.IntRange(1, 65535),
    default=8883,
    show_default=True,
    help="Port to listen on (with --identity).",
)
@click.option("--out", type=click.Path(path_type=Path, file_okay=False), required=True, help="Output directory.")
@click.option(
    "--at",
    type=click.Path(path_type=Path),
    help="Path at which the broker will see the output directory, if different from --out.",
)
@output.json_option
def render_(
    keys: Path | None,
    inventory: Path | None,
    engine: str,
    arn: str,
    sites: tuple[str, ...],
    open_devices: bool,
    exact: bool,
    topic_prefix: str | None,
    client_id_prefix: str | None,
    config_path: Path | None,
    identity: Path | None,
    host: str,
    port: int,
    out: Path,
    at: Path | None,
    as_json: bool,
) -> None:
    """Generate a broker's access list and mosquitto.conf from the issued keys.

    Without --config or --identity, only the access list is written. Use this for an existing Mosquitto broker.

    For RabbitMQ, the command writes a definitions directory, as docs/how-to/brokers.md explains. For AWS IoT Core, it
    writes one policy document per role.
    """
    if (keys is None) == (inventory is None):
        raise click.UsageError("specify either --keys or --inventory")
    if config_path and identity:
        raise click.UsageError("specify either --config or --identity, not both")
    if Engine(engine) is not Engine.MOSQUITTO and (config_path or identity or at):
        raise click.UsageError(
            "--config, --identity and --at apply only to Mosquitto. For other brokers, see docs/how-to/brokers.md."
        )
    if (Engine(engine) is Engine.AWS_IOT) != bool(arn):
        raise click.UsageError("--for aws-iot and --arn arn:aws:iot:REGION:ACCOUNT must be used together")
    if Engine(engine) is Engine.RABBITMQ and open_devices:
        raise click.UsageError(
            f"--any-device is not supported for {engine}, which requires all devices to be listed in advance"
        )
    if open_devices and exact:
        raise click.UsageError("--any-device and --exact are mutually exclusive")
    members: Inventory
    if keys is not None:
        members = inventory_of(Keyring.load(keys), sites=sites or None, list_devices=not open_devices)
    else:
        assert inventory is not None
        members = load_inventory(inventory)
    members = dataclasses.replace(
        members,
        topic_prefix=members.topic_prefix if topic_prefix is None else topic_prefix,
        client_id_prefix=members.client_id_prefix if client_id_prefix is None else client_id_prefix,
    )
    if Engine(engine) is not Engine.MOSQUITTO:
        files = render_permissions(Engine(engine), members, out, arn=arn)
        if as_json:
            output.print_json({"files": files, "members": len(members.members)})
        else:
            for path in files:
                print(path)
        return
    config = None if config_path is None else load_config(config_path)
    if identity is not None:
        config = BrokerConfig(host=host, port=port, tls=broker_tls(identity))
    version = probe_version() if find_mosquitto() is not None else None
    files = render(members, config, out, broker_directory=at, exact=exact, **({"version": version} if version else {}))
    warnings = acl_warnings(members, exact=exact)
    if as_json:
        output.print_json({"files": files, "mosquitto": version, "members": len(members.members), "warnings": warnings})
        return
    for path in files:
        print(path)
    for warning in warnings:
        click.secho(warning, fg="yellow", err=True)


@broker.command(
    epilog=output.example(
        "fleetfed broker check --config gateway.toml",
        "fleetfed broker check --config operator.toml --json",
    )
)
@click.option(
    "--config",
    "-c",
    "config_path",
    type=click.Path(path_type=Path, dir_okay=False),
    callback=lambda _context, _option, path: operator_file(path),
    help=f"Configuration file of a device, gateway, coordinator or operator.  [default: {SEARCH_ORDER}]",
)
@click.option(
    "--take-over", is_flag=True, help="Run the check even if the member is running. This disconnects the member."
)
@click.option(
    "--timeout",
    type=click.FloatRange(0.1, 3600),
    default=10.0,
    show_default=True,
    help="Seconds to wait for each response from the broker.",
)
@output.json_option
def check(config_path: Path, take_over: bool, timeout: float, as_json: bool) -> int:
    """Check that a broker supports everything a fleet needs.

    For each failed check, the command prints the setting that fixes it. The exit code is 1 if any check fails.

    The command connects as the member in --config, so stop that member first unless it is an operator. The rest of the
    fleet can keep running. Use a gateway's or the coordinator's configuration for the most complete check.
    """
    import asyncio

    from fleetfed.broker.check.findings import Result
    from fleetfed.broker.check.run import check_broker
    from fleetfed.broker.check.target import open_targets
    from fleetfed.sdk.client.locks import own_client_id

    brokers = {}
    with open_targets(config_path, take_over=take_over) as targets:
        for target in targets:
            is_operator = target.kind is MemberKind.OPERATOR
            with own_client_id(target.connection) if is_operator else nullcontext(target.connection) as connection:
                checks = check_broker(replace(target, connection=connection), timeout=timeout)
                brokers[f"{connection.host}:{connection.port}"] = asyncio.run(checks)
    failed = any(row.result is Result.FAILED for rows in brokers.values() for row in rows)
    if as_json:
        output.print_json({"ok": not failed, "brokers": brokers})
    else:
        for address, rows in brokers.items():
            cells = ((row.check, row.result.value, row.found, row.fix) for row in rows)
            output.table(("check", "result", "found", "fix"), cells, title=address)
    return exits.FAILED if failed else 0
