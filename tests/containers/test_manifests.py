"""What can be checked of the manifests and the backup jobs without an engine."""

import re
import shlex
import shutil
import sys
from pathlib import Path

import kubernetes_validate
import pytest
from containers.base_images import ROOT
from containers.pods import JOB, KEEPER, KINDS, MANIFESTS, STATEFUL_SET
from containers.stateful_set import expanded
from kubernetes_validate.utils import all_versions
from support.shell import Shell

PROGRAMS = Path(sys.executable).parent
SERVICE = ROOT / "deploy/dengine-sm-backup.service"


@pytest.mark.slow
@pytest.mark.parametrize("age", [0, -1], ids=["oldest", "newest"])
def test_the_manifests_pass_the_strict_schema(age):
    version = all_versions()[age]
    misspelt = KINDS["StatefulSet"] | {"spec": STATEFUL_SET | {"replica": 3}}

    for manifest in MANIFESTS:
        kubernetes_validate.validate(manifest, version, strict=True)
    with pytest.raises(kubernetes_validate.ValidationError):
        kubernetes_validate.validate(misspelt, version, strict=True)


def test_keepers_find_each_other_before_they_are_ready():
    service = KINDS["Service"]

    assert STATEFUL_SET["podManagementPolicy"] == "Parallel"
    assert STATEFUL_SET["serviceName"] == service["metadata"]["name"]
    assert service["spec"]["clusterIP"] == "None"
    assert service["spec"]["publishNotReadyAddresses"]


def test_every_selector_chooses_the_keepers():
    labels = STATEFUL_SET["template"]["metadata"]["labels"]
    [rule] = KEEPER["affinity"]["podAntiAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]

    assert labels == KINDS["Service"]["spec"]["selector"]
    assert labels == KINDS["PodDisruptionBudget"]["spec"]["selector"]["matchLabels"]
    assert labels == STATEFUL_SET["selector"]["matchLabels"]
    assert labels == rule["labelSelector"]["matchLabels"]


def cron_job():
    line = shlex.join(expanded(one, {}) for one in JOB["containers"][0]["command"])
    return "LOG=data " + line.replace("/backups", "backups")


def systemd_service():
    line = re.search("ExecStart=(.*)", SERVICE.read_text().replace("\\\n", " "))[1]
    assert not re.search("[$%]", re.sub(r"\$\$|%%", "", line)), "systemd would expand that"

    line = line.replace("$$", "$").replace("%%", "%").replace("/opt/dengine-sm/bin/", "")
    return "DENGINE_SM_TARGET=data " + line.replace("/mnt/backups/shop", "backups")


@pytest.mark.slow
@pytest.mark.parametrize("job", [cron_job, systemd_service])
def test_a_backup_job_adds_a_dated_file_and_overwrites_none(job, tmp_path):
    backups = tmp_path / "backups"
    backups.mkdir()
    earlier = backups / "shop-20300131T140000Z.tar"
    earlier.write_text("earlier")
    (tmp_path / "date").write_text(f'#!/bin/sh\nexec {shutil.which("date")} -d "$NOW" "$@"\n')
    (tmp_path / "date").chmod(0o755)
    shell = Shell(tmp_path, f"{tmp_path}:{PROGRAMS}")

    with shell.node("--target data"):
        shell.run("dengine-sm put greeting hello")
        assert "exists" in shell.run(f"NOW=2030-01-31T14:00Z {job()}", code=1)
        shell.run(f"NOW=2030-01-31T15:00Z {job()}")

    later = backups / "shop-20300131T150000Z.tar"
    assert [earlier, later] == sorted(backups.iterdir())
    assert earlier.read_text() == "earlier"
    assert shell.run(f"dengine-sm get greeting --target backups/{later.name}") == "hello"


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="needs systemd")
def test_systemd_accepts_the_backup_units():
    output = Shell(SERVICE.parent, PROGRAMS).run("systemd-analyze verify ./dengine-sm-backup.*")

    assert "dengine-sm-backup" not in output
