"""The URL, the secret, `init`, the greeting, and what a host refuses before it starts a member."""

import asyncio
import json
import os
import re
import socket
import stat
import subprocess
import sys
from contextlib import closing

import attrs
import pytest
from dengine_sm_etcd._peers import greeting, host, launcher
from dengine_sm_etcd._peers.directory import Directory, Record
from dengine_sm_etcd._peers.options import start_timeout_s
from dengine_sm_etcd._peers.program import Launch, Program, _command, founding, program_at
from dengine_sm_etcd._peers.secret import Secret, new_line, read_secret
from support.cli import cli

from dengine_sm import ConfigError
from dengine_sm.errors import CorruptionError, StorageFormatError
from dengine_sm.files import write_file
from dengine_sm.plugin_support import log_options

LINE = "0123456789abcdef" * 4
FINGERPRINT = "f46ebb0970624269"
URL = "peers://a,b,c/shop?secret_file=/secret"


def options_of(url):
    return log_options("peers", url)


def test_a_url_has_one_spelling_of_names_and_addresses():
    options = options_of(
        "PEERS://Web-1,[0:0::1]:7000, 127.0.0.2/a%20b/?secret_file=/s&quota_bytes=1GiB"
    )

    assert options.hosts == ("127.0.0.2:9379", "[::1]:7000", "web-1:9379")
    assert (options.name, options.quota_bytes) == ("a b", 1 << 30)


def test_the_commands_take_a_variable_or_a_configuration(tmp_path, monkeypatch):
    monkeypatch.setenv("LOG", URL)
    file = tmp_path / "node.toml"
    table = 'hosts = ["c", "a", "b"]\nname = "shop"\nsecret_file = "/secret"'
    file.write_text(f'[log]\nengine = "peers"\n[log.options]\n{table}\n')

    assert options_of("$LOG") == options_of(str(file)) == options_of(URL)


@pytest.mark.parametrize(
    ("more", "expected"), [("", None), ("&data=/d", 600), ("&data=/d&start_timeout_s=1m", 60)]
)
def test_only_a_host_with_data_waits_ten_minutes(more, expected):
    assert start_timeout_s(options_of(URL + more)) == expected


@pytest.mark.parametrize(
    ("url", "message"),
    [
        (URL.replace("a,", ""), "three or five hosts, observed 2"),
        (URL.replace("a,", "a,d,"), "three or five hosts, observed 4"),
        (URL.replace("a,", "B:9381,"), "b:9379 and b:9381 overlap"),
        (URL.replace("a,", "a:65534,"), "port from 1 to 65533"),
        (URL.replace("a,", "::1,"), "[IPV6]"),
        (URL.replace("a,", "0.0.0.0,"), "belongs in bind="),
        (URL.replace("a,", f"user:{LINE}@a,"), "without a login"),
        (URL.replace("/secret", LINE), "expected secret_file"),
        ("peers://a,b,c", "expected secret_file"),
        (f"{URL}&secret={LINE}", "unknown name 'secret'"),
        (f"{URL}&data=log", "expected an absolute path"),
        (f"{URL}&data=", "has no value"),
        (f"{URL}&me=a", "they need data"),
        (f"{URL}&data=/d&me=d", "expected one of a:9379"),
        (f"{URL}&data=/d&bind=a:1", "an IP address without a port"),
        (f"{URL}&name=other", "sets 'name' twice"),
        ("etcd://a/shop", "expected a URL of the log 'peers'"),
    ],
)
def test_a_wrong_url_is_refused(url, message):
    with pytest.raises(ConfigError, match=re.escape(message)) as caught:
        options_of(url)

    assert LINE not in str(caught.value)


@pytest.mark.parametrize("encoding", ["ascii", "utf-8-sig", "utf-16", "utf-16-be", "utf-32"])
def test_a_secret_gives_the_ca_of_its_format_however_it_was_saved(encoding, tmp_path):
    (file := tmp_path / "secret").write_text(f"\r\n {LINE.upper()} \r\n", encoding)

    assert read_secret(file).authorities == (FINGERPRINT,)


@pytest.mark.parametrize(
    ("content", "problem"),
    [
        (f"{LINE}\n\xa0".encode("cp1252"), "the bytes at column 1 cannot be decoded"),
        (f"{LINE}\n{LINE}".encode("utf-16")[:-1], "truncated data in UTF-16-LE"),
    ],
    ids=["cp1252", "cut"],
)
def test_an_undecodable_secret_is_refused_with_its_line(content, problem, tmp_path):
    (file := tmp_path / "secret").write_bytes(content)

    with pytest.raises(ConfigError, match=re.escape(f"{file}; line 2: {problem}; save")):
        read_secret(file)


@pytest.mark.parametrize("text", ["", "hunter2", LINE[1:], "01" * 32, f"{LINE}\n" * 100], ids=len)
def test_a_secret_that_is_not_random_is_refused_unquoted(text, tmp_path):
    (file := tmp_path / "secret").write_text(text)

    with pytest.raises(ConfigError, match="64 random hex digits") as caught:
        read_secret(file)

    assert not text or text[:20] not in str(caught.value)


def test_the_record_and_the_token_keep_their_format(tmp_path):
    fields = {"host": "a:1", "disk_id": "x", "init": "", "founders": {"b:1": "y", "a:1": "x"}}
    fields |= {"has_run": True, "authorities": (FINGERPRINT,), "etcd_minor": 4}
    write_file(tmp_path / "PEERS", json.dumps({"format": "peers/1", **fields}).encode())

    assert Directory(tmp_path).read("a:1") == Record(**fields)
    assert founding(fields["founders"])[-1].endswith("04880c59fadda402")

    write_file(tmp_path / "PEERS", b'{"format": "peers/2"}')
    with pytest.raises(StorageFormatError, match="upgrade this host"):
        Directory(tmp_path).read("a:1")


def write_wal(data):
    (data / "etcd/member/wal").mkdir(parents=True)
    (data / "etcd/member/wal/0.wal").touch()


@pytest.mark.parametrize("content", [None, b"", b"damaged"])
def test_a_member_without_its_record_is_refused(content, tmp_path):
    write_wal(tmp_path)
    if content is not None:
        (tmp_path / "PEERS").write_bytes(content)

    with pytest.raises(CorruptionError, match="peers remove URL a:1"):
        Directory(tmp_path).read("a:1")


def test_init_writes_private_files_and_overwrites_nothing(peers):
    (peers.data(0) / "lost+found").mkdir()

    printed = peers.init().output

    secret = peers.secret.read_text()
    assert re.search(r"Copy \S+/secret to 127.0.0.1:\d+ and 127.0.0.1:\d+,", printed)
    assert secret.strip() not in printed
    modes = {stat.S_IMODE(one.stat().st_mode) for one in (peers.secret, peers.data(0) / "PEERS")}
    assert modes == {0o600}

    assert "no two clusters" in cli("peers", "init", peers.url(1), code=3).output
    assert (peers.secret.read_text(), os.listdir(peers.data(1))) == (secret, [])

    peers.secret = peers.root / "other"
    assert "needs an empty directory" in cli("peers", "init", peers.url(0), code=3).output
    assert not peers.secret.exists()


def keep_member(url):
    options = options_of(url)
    return launcher.keep_member(options, read_secret(options.secret_file))


def test_a_host_is_told_which_setting_is_wrong(peers):
    peers.init()
    client, data = peers.url(), peers.data(0)
    (peers.data(1) / "etcd/notes").mkdir(parents=True)
    wrong = {
        peers.url(1): "is not of this log",
        f"{client}&data={data}": "choose one in the URL, as with me=",
        f"{client}&data={data}&me={peers.host(1)}": f"directory of {peers.host(0)}.*most.*salvage",
        f"{client}&data={data}/typo": "is not an existing directory",
        peers.url(0).replace("/secret", "/typo"): "Copy it from a host",
    }

    for url, message in wrong.items():
        with pytest.raises(ConfigError, match=message):
            keep_member(url)

    assert os.listdir(data) == ["PEERS"]


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"authorities": ("other",)}, "a cluster with another secret.*most hosts.*salvage"),
        ({"etcd_minor": 2}, "No minor release can be skipped"),
    ],
)
def test_a_directory_of_another_secret_or_an_old_etcd_is_refused(changes, message, peers):
    peers.init()
    own = peers.host(0)
    fields = {"authorities": read_secret(peers.secret).authorities, **changes}
    Directory(peers.data(0)).write(Record(host=own, disk_id="x", founders={own: "x"}, **fields))
    write_wal(peers.data(0))

    with pytest.raises(ConfigError, match=message):
        keep_member(peers.url(0))


ELSEWHERE = "peers://203.0.113.201,203.0.113.202,203.0.113.203?secret_file=/s&data=/d"
"""Only for functions that send nothing."""


@pytest.mark.parametrize("more", ["", "&me=203.0.113.201", "&bind=127.0.0.1"])
def test_an_unlisted_host_is_refused(more):
    with pytest.raises(ConfigError, match="this host is not listed"):
        host.on_this_host(options_of(ELSEWHERE + more))


def test_a_loopback_address_is_refused_beside_other_computers():
    options = options_of(ELSEWHERE.replace("203.0.113.201", "localhost"))

    with pytest.raises(ConfigError, match="/etc/hosts"):
        host.listening_ip(host.on_this_host(options))


def test_a_damaged_record_makes_a_client(peers, caplog):
    peers.init()
    (peers.data(0) / "PEERS").write_text("damaged")

    keep_member(peers.url(0))

    assert "only a client" in caplog.text


def test_another_user_is_only_a_client(peers, monkeypatch):
    peers.init()
    monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)

    keep_member(peers.url(1))

    assert "belongs to another user" in cli("peers", "member", peers.url(1), code=3).output
    assert os.listdir(peers.data(1)) == []


@pytest.mark.parametrize(
    ("version", "message"),
    [("3.5.0", "corrupt"), ("3.5.2", "corrupt"), ("3.4.22", "3.4.23 or newer"), ("x", "etcd 3")],
)
def test_an_unsafe_etcd_is_refused(version, message, tmp_path):
    with pytest.raises(ConfigError, match=message) as caught:
        program_at(str(etcd_of(version, tmp_path)))

    assert "apt-get" not in str(caught.value)


def etcd_of(version, folder):
    (program := folder / "etcd").write_text(f"#!/bin/sh\necho etcd Version: {version}\n")
    program.chmod(0o700)
    return program


def test_a_missing_etcd_says_how_to_install_it(peers):
    printed = cli("peers", "init", peers.url(0), code=3, env={"PATH": str(peers.root)}).output

    assert "a supported release from https://etcd.io" in printed
    assert not peers.secret.exists()


@pytest.mark.slow
def test_a_missing_extra_says_how_to_install_it():
    code = "import sys; sys.modules['cryptography'] = None; import dengine_sm.cli as c; c.main()"

    ended = subprocess.run(
        [sys.executable, "-c", code, "peers", "status", URL], capture_output=True
    )

    assert (ended.returncode, b"dengine-sm-etcd[peers]" in ended.stderr) == (3, True)


def test_the_help_lists_the_command():
    assert re.search(r"peers +Create, run and repair", cli("--help").output)


GREETING = greeting.Greeting(
    host="a:1", hosts=(), disk_id="x", founders={}, authorities=(), etcd_version=(3, 4, 23)
)


async def greet(served=GREETING, lines=(LINE,), name="127.0.0.1"):
    listener = socket.create_server(("127.0.0.1", 0))
    address = f"127.0.0.1:{listener.getsockname()[1] - 2}"
    server = await greeting.serve(listener, Secret([LINE]).server_context([name]), lambda: served)
    with closing(server):
        answer = await greeting.ask(address, Secret(lines).context(), 60)
    for _ in range(10):  # the server notices the end of the connection
        await asyncio.sleep(0)
    return answer


async def test_a_greeting_needs_the_secret_on_both_sides():
    assert await greet() == await greet(lines=[LINE, new_line()]) == GREETING
    assert (await greet(lines=[new_line()])).problem.endswith("with another secret")
    assert "does not trust" in (await greet(lines=[new_line(), LINE])).problem
    assert "under another name" in (await greet(name="web-1")).problem


async def test_a_greeting_has_limits_of_size_and_time():
    assert "more than 32768" in (await greet(attrs.evolve(GREETING, problem="x" * 40_000))).problem
    assert "malformed" in (await greet(attrs.evolve(GREETING, etcd_version=None))).problem

    with socket.create_server(("127.0.0.1", 0)) as silent:
        address = f"127.0.0.1:{silent.getsockname()[1] - 2}"
        answer = await greeting.ask(address, Secret([LINE]).context(), 0.05)
    assert "does not answer" in answer.problem


@pytest.mark.parametrize(
    ("flag", "lacking", "having"),
    [
        ("listen-client-http-urls", [(4, 24), (5, 7)], [(4, 25), (5, 8), (6, 0), (7, 0)]),
        ("experimental-snapshot-catchup-entries", [(4, 44), (5, 13), (7, 0)], [(5, 14)]),
        ("snapshot-catchup-entries", [(5, 30)], [(6, 0), (7, 0)]),
        ("experimental-compaction-batch-limit", [(7, 0)], [(5, 3)]),
        ("experimental-compaction-sleep-interval", [(5, 15), (7, 0)], [(5, 16)]),
        ("compaction-batch-limit", [(5, 30)], [(6, 0), (7, 0)]),
    ],
)
def test_etcd_gets_only_the_flags_of_its_release(flag, lacking, having, tmp_path):
    def gets_flag(release):
        launch = Launch(
            program=Program("etcd", (3, *release)),
            host="host1:9379",
            data=tmp_path,
            client_url="https://127.0.0.1:9379",
            raft_url="https://127.0.0.1:9380",
            quota_bytes=1 << 30,
            origin=[],
        )
        return any(one.startswith(f"--{flag}=") for one in _command(launch, files))

    with Secret([new_line()]).pem_files(["host1"]) as files:
        assert [*filter(gets_flag, lacking + having)] == having
