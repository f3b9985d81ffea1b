"""What containers need of a keeper: `found`, the probe, and a volume and a secret of root."""

import os
import re
import ssl
import stat

import psutil
import pytest
from cluster.namespaces import why_unavailable
from dengine_sm_etcd._peers import host
from dengine_sm_etcd._peers.directory import Directory, lock
from dengine_sm_etcd._peers.secret import Secret, new_line, warning_on_mode
from peers_shop import record_of, sell
from support.cli import cli
from support.peers import CLI
from support.polling import until
from support.probes import probe

from dengine_sm import ConfigError
from dengine_sm.plugin_support import log_options

needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="needs root, to give files to others")


def shown_code(peers):
    problem = peers.until_problem(0, "peers found URL")["problem"]
    return re.search(r"found URL (\w+)'", problem)[1]


def found(url, shown, code=0):
    return cli("peers", "found", f"{url}&timeout_s=120", shown, code=code).output


def is_ready(peers, number):
    return cli("peers", "status", peers.url(number), "--me", code=None).exit_code == 0


@pytest.mark.slow
def test_a_code_founds_one_cluster_on_exactly_its_disks(peers):
    peers.secret.write_text(new_line())
    peers.start(0, 1, 2)
    code = shown_code(peers)
    assert f"listens on {peers.host(0)}" in peers.output(0).splitlines()[0]
    assert code not in found(peers.url(0), "../typo", code=5)
    assert "does not run in" in found(peers.url(0).replace("log-0", "log-3"), code, code=3)
    assert (is_ready(peers, 0), record_of(peers, 0).founders) == (False, {})

    assert "founded an empty cluster" in found(peers.url(1), f" {code.upper()}")
    assert sell(peers.url()) == 1
    assert "already" in found(peers.url(2), code)
    peers.kill(2)
    until(lambda: is_ready(peers, 0), interval_s=0.3)
    assert (is_ready(peers, 2), sell(peers.url())) == (False, 2)
    peers.kill(1)
    assert not is_ready(peers, 0)

    peers.kill(0)
    earlier = peers.data(2).rename(peers.root / "earlier")
    peers.data(2).mkdir()
    peers.wipe(0, 1)
    peers.start(0, 1, 2)
    new_code = shown_code(peers)
    assert "present disks" in found(peers.url(1), code, code=5)
    found(peers.url(1), new_code)

    peers.kill(2)
    peers.wipe(2)
    earlier.replace(peers.data(2))
    peers.start(2)
    peers.until_printed(0, f"other founders on {peers.host(2)}")
    assert not peers.until_problem(2, "two clusters have this secret")["votes"]


def probe_beside(peers, number):
    variables = os.environ | {"LOG": peers.url(number)}
    return probe("peers", "status", "$LOG", "--me", cwd=peers.root, env=variables)


def until_probed_cheaply(peers, number, code):
    """An election may change the role between the two, and a busy keeper may answer too late."""

    def is_cheap_and_right():
        usual = cli("peers", "status", peers.url(number), "--me", code=None)
        return probe_beside(peers, number) == (usual.stdout, code, True)

    until(is_cheap_and_right, "a cheap probe", interval_s=0.5)


@pytest.mark.slow
def test_the_keeper_spares_the_probe_its_imports_and_answers_as_the_command_does(peers):
    peers.init()
    peers.start(0)
    until_probed_cheaply(peers, 0, code=1)

    peers.start(1, 2)
    peers.until_voting()
    until_probed_cheaply(peers, 0, code=0)

    peers.kill(1, 2)
    assert probe_beside(peers, 0).exit_code == 1
    assert "no keeper runs there" in probe_beside(peers, 1).output

    peers.secret.unlink()
    assert probe_beside(peers, 0) == ("", 3, False)


@pytest.mark.slow
def test_a_keeper_that_is_the_first_process_ends_at_sigterm_while_it_starts(peers):
    if reason := why_unavailable():
        pytest.skip(reason)
    peers.init()
    held = lock(peers.data(0), 0)  # so the keeper waits for its directory, and would then fail

    command = "unshare", "--pid", "--kill-child", *CLI, "peers", "member", peers.url(0)
    container = peers.spawn(0, *command)
    until(Directory(peers.data(0)).supervised.exists)
    [keeper] = psutil.Process(container.pid).children()
    keeper.terminate()

    assert container.wait() == 143
    os.close(held)


URL = "peers://a,b,c/shop?secret_file=/secret"


def test_the_probe_needs_a_keepers_url_and_compares_nothing():
    assert "which has data=" in cli("peers", "status", URL, "--me", code=2).output
    assert "cannot be used" in cli("peers", "status", URL, "--me", "--verify", code=2).output


def act_as(user, monkeypatch):
    monkeypatch.setattr(os, "geteuid", lambda: user)
    monkeypatch.setattr(os, "getegid", lambda: user)
    monkeypatch.setattr(os, "getgroups", lambda: [2000])


@needs_root
@pytest.mark.parametrize(
    ("user", "owner", "group", "mode", "is_taken"),
    [
        (10001, 0, 2000, 0o2775, True),
        (10001, 0, 0, 0o777, True),
        (10001, 0, 2000, 0o755, False),
        (10001, 0, 3000, 0o775, False),
        (10001, 10002, 2000, 0o777, False),
        (0, 10001, 0, 0o777, False),
    ],
)
def test_of_all_other_users_only_root_can_lend_a_directory(
    user, owner, group, mode, is_taken, tmp_path, monkeypatch
):
    os.chown(tmp_path, owner, group)
    tmp_path.chmod(mode)
    options = log_options("peers", f"{URL}&data={tmp_path}")
    act_as(user, monkeypatch)

    if is_taken:
        assert not host.writable_directory(options).is_owned()  # so applications start no keeper
    else:
        with pytest.raises(ConfigError, match="belongs to another user"):
            host.writable_directory(options)


@needs_root
@pytest.mark.parametrize(
    ("owner", "group", "advice"),
    [(10001, 0, "chmod 600"), (0, 2000, "give it the mode 0440"), (0, 0, "the group 10001")],
)
def test_the_advice_on_a_secrets_mode_lets_the_keeper_in(
    owner, group, advice, open_directory, monkeypatch
):
    (secret := open_directory / "secret").touch(0o440)
    os.chown(secret, owner, group)
    act_as(10001, monkeypatch)
    assert warning_on_mode(secret) == ""

    secret.chmod(0o440 | stat.S_IROTH)

    assert advice in warning_on_mode(secret)


@pytest.mark.parametrize(
    ("addresses", "more", "advises"),
    [
        (["::1"] * 2, "", False),
        (["::1", "127.0.0.1"], "", True),
        (["127.0.0.1"], "&bind=::1", False),
    ],
)
def test_a_name_with_several_addresses_gets_advice(addresses, more, advises, monkeypatch):
    monkeypatch.setattr(host, "resolved", lambda _name: addresses)

    text = host.where_listening(log_options("peers", f"{URL}&data=/d&me=a{more}"), "::1")

    assert ("[::1]:9379" in text, "bind=" in text) == (True, advises)


def test_a_client_works_where_dev_fd_shares_the_offset_as_on_macos(tmp_path, monkeypatch):
    load_cert_chain = ssl.SSLContext.load_cert_chain

    def rest_of(path, name):
        (tmp_path / name).write_bytes(os.read(int(path.removeprefix("/dev/fd/")), 1 << 16))
        return tmp_path / name

    def load(context, certfile, keyfile=None):
        load_cert_chain(context, rest_of(certfile, "cert"), rest_of(keyfile or certfile, "key"))

    monkeypatch.delattr(os, "memfd_create", raising=False)
    monkeypatch.setattr(ssl.SSLContext, "load_cert_chain", load)

    assert len(Secret([new_line()]).context().get_ca_certs()) == 1
    assert "PRIVATE KEY" in (tmp_path / "key").read_text()
