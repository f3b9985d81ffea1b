"""A keeper warns of a secret's mode only if it can tell that all users may read the secret."""

import subprocess
import sys

import pytest
from cluster.namespaces import why_unavailable
from dengine_sm_etcd._peers.secret import warning_on_mode

PRINT_WARNINGS = """
import pathlib, sys
from dengine_sm_etcd._peers.secret import warning_on_mode
print(*(bool(warning_on_mode(pathlib.Path(one))) for one in sys.argv[1:]))
"""


def readable(path):
    path.touch()
    path.chmod(0o644)
    return path


@pytest.mark.parametrize(("mode", "warns"), [(0o700, False), (0o750, False), (0o711, True)])
def test_a_closed_directory_keeps_all_users_out(mode, warns, open_directory):
    inner = open_directory / "private/inner"
    inner.mkdir(parents=True)
    inner.chmod(0o755)
    inner.parent.chmod(mode)

    assert bool(warning_on_mode(readable(inner / "secret"))) == warns


def test_a_link_in_a_closed_directory_protects_nothing(open_directory):
    (private := open_directory / "private").mkdir(0o700)
    (private / "link").symlink_to(readable(open_directory / "secret"))

    assert "all users may read" in warning_on_mode(private / "link")


@pytest.mark.slow
def test_a_secret_that_is_mounted_as_in_compose_gets_no_warning(open_directory, tmp_path):
    if reason := why_unavailable():
        pytest.skip(reason)
    source = readable(tmp_path / "secret")
    mounted = readable(open_directory / "a secret")
    beside = readable(open_directory / "a")

    script = 'mount --bind "$1" "$4" && exec "$2" -c "$3" "$4" "$5"'
    arguments = source, sys.executable, PRINT_WARNINGS, mounted, beside
    shown = subprocess.check_output(["unshare", "--mount", "sh", "-c", script, "sh", *arguments])

    assert shown.split() == [b"False", b"True"]
