"""The commands, flags, configuration keys and gRPC routes of each release still exist.

The files in `interfaces/` were recorded with the release installed, and never change.
"""

import asyncio
import json
from pathlib import Path

import click
import pytest
from google.protobuf.descriptor_pb2 import FieldDescriptorProto
from google.protobuf.descriptor_pool import DescriptorPool
from releases.installed import checkable
from support.cli import cli

from dengine_sm import Backend, LogBackend, NodeBuilder, NodeConfig, load_config
from dengine_sm.cli import main
from dengine_sm.config import NodeSection
from dengine_sm.plugins import find, structure_options
from dengine_sm.server import NodeServer

RELEASES = {
    path.stem: json.loads(path.read_text())
    for path in sorted(Path(__file__).with_name("interfaces").glob("*.json"))
}
REMOVED = {
    "check --certificate": "dengine-sm conformance",
    "conformance --certificate": "--json FILE",
    "conformance --clause": "-k",
    "conformance --diff": "--json FILE",
    "cluster check": "status",
}
"""Of d706cf8, with the replacement that the error names."""
CONTRADICTED = {
    "needs argument 1": "dengine-sm conformance",
    "no value": "dengine-sm conformance --json",
} | dict.fromkeys(
    [
        "StatusResponse.last_log_id = 7 (message)",
        "StatusResponse.entries = 8 (uint64)",
        "StatusResponse.in_flight = 9 (uint64)",
        "StatusResponse.snapshot = 10 (message)",
    ],
    "/dengine_sm.v1.NodeService/Status",
)
"""What 6286cdb changed of d706cf8, and where."""


def command_line(command, path="dengine-sm"):
    options = [one for one in command.params if isinstance(one, click.Option)]
    arguments = [one for one in command.params if isinstance(one, click.Argument)]
    needs = [one.opts[0] for one in options if one.required]
    needs += [f"argument {n + 1}" for n, one in enumerate(arguments) if one.required]
    takes = [f"argument {n + 1}" for n in range(len(arguments))]
    found = {path: {"has": takes, "needs": needs}}
    for one in options:
        has = ["no value" if one.is_flag else "a value", *["repetition"] * one.multiple]
        has += [f"choice {choice}" for choice in getattr(one.type, "choices", ())]
        has += [f"variable {one.envvar}"] if one.envvar else []
        found |= {f"{path} {flag}": {"has": has} for flag in one.opts + one.secondary_opts}
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in sorted({*command.list_commands(context), "cluster", "peers"}):
            if below := command.get_command(context, name):
                found |= command_line(below, f"{path} {name}")
    return found


def fields(message, found):
    for one in message.fields:
        kind = "repeated " * one.is_repeated + FieldDescriptorProto.Type.Name(one.type)[5:].lower()
        text = f"{message.name}.{one.name.removeprefix('legacy_')} = {one.number} ({kind})"
        if text not in found:
            found.add(text)
            if one.message_type:
                fields(one.message_type, found)
            if one.enum_type:
                found |= {f"{value.name} = {value.number}" for value in one.enum_type.values}
    return found


def routes(address):
    """Return the methods that a server describes by reflection, with their fields."""
    import grpc
    from grpc_reflection.v1alpha import proto_reflection_descriptor_database as reflection

    found = {}
    with grpc.insecure_channel(address, [("grpc.enable_http_proxy", 0)]) as channel:
        database = reflection.ProtoReflectionDescriptorDatabase(channel)
        pool = DescriptorPool(database)
        for service in database.get_services():
            if service.startswith("grpc.reflection"):
                continue
            for method in pool.FindServiceByName(service).methods:
                has = fields(method.output_type, fields(method.input_type, set()))
                has.add(f"streams {method.client_streaming} {method.server_streaming}")
                found[f"/{service}/{method.name}"] = {"has": has}
    return found


def breaks(release, kind, present):
    is_first = release == "d706cf8"
    for key, old in RELEASES[release][kind].items():
        if is_first and key.removeprefix("dengine-sm ").startswith(tuple(REMOVED)):
            continue
        if key not in present:
            yield f"{key}: gone"
            continue
        lost = [one for one in old["has"] if one not in present[key]["has"]]
        lost += [f"needs {one}" for one in present[key].get("needs", ()) if one not in old["needs"]]
        yield from (f"{key}: {one}" for one in lost if not is_first or CONTRADICTED.get(one) != key)


@pytest.mark.parametrize("release", RELEASES)
@pytest.mark.parametrize("kind", ["commands", "flags"])
def test_the_command_line_is_kept(release, kind):
    assert [*breaks(release, kind, command_line(main))] == []


@pytest.mark.parametrize("words", REMOVED)
def test_what_was_removed_names_its_replacement(words):
    result = cli(*words.split(), code=None)

    assert result.exit_code != 0
    assert REMOVED[words] in result.stderr.partition("was removed")[2]


async def test_routes_and_fields_are_kept(tmp_path):
    pytest.importorskip("grpc")
    config = NodeConfig(NodeSection(data_dir=tmp_path))
    async with NodeBuilder(config).build() as node, NodeServer(node) as server:
        described = await asyncio.to_thread(routes, server.address)

    handled = {*server._unary, *server._streaming}
    served = {path: route for path, route in described.items() if path in handled}
    for release in RELEASES:
        assert [*breaks(release, "routes", served)] == [], release


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*is deprecated:DeprecationWarning")
def test_every_configuration_key_is_accepted(tmp_path):
    texts = {text for release in RELEASES.values() for text in release["config"].values()}
    for text in checkable(sorted(texts)):
        (tmp_path / "node.toml").write_text(text)
        config = load_config(tmp_path / "node.toml", environ={})
        structure_options(find(Backend, config.state_machine.backend), config.state_machine.options)
        structure_options(find(LogBackend, config.log.engine), config.log.options)
