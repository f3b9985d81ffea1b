"""The image, Compose and the manifests, in real containers, from the commands of the guide."""

import shlex
from importlib.util import find_spec

import pytest
from containers.compose import KEEPERS, SERVICES, Compose
from containers.engine import Reader, why_unavailable
from containers.pods import Pods
from support.effort import EFFORT
from support.ports import reserved_ports

pytestmark = pytest.mark.waiting


@pytest.fixture
def reader(tmp_path):
    if reason := why_unavailable():
        pytest.skip(reason)
    if not (find_spec("dengine_sm_rocksdb") and find_spec("dengine_sm_lmdb")):
        pytest.skip("needs all plugins")

    reader = Reader(tmp_path)
    yield reader
    reader.remove_images()


@pytest.mark.slow
@pytest.mark.timeout(900 * EFFORT)
def test_the_guide_works_in_containers(reader):
    """One test, because parallel workers would each repeat the build."""
    for part in (Reader.build, Reader.build_shop, run_alone, run_in_compose, run_as_pods):
        with reader.cleaning_up():
            part(reader)


def run_alone(reader):
    name = f"{reader.name}-alone"
    flags = "--network none --health-interval 3s -e DENGINE_SM__SERVER__ALLOW_INSECURE=true"
    reader.run(f"docker run -d --name {name} {flags} {reader.image}")
    reader.until_healthy(name)
    reader.run(f"docker exec {name} dengine-sm put greeting hello")
    reader.run(f"docker stop -t 60 {name}")

    _, check = reader.inspect(name)["Config"]["Healthcheck"]["Test"]
    script = shlex.quote(f"dengine-sm get greeting --target /data; {check}")
    flags = f"--rm --network none --volumes-from {name} --entrypoint sh"
    assert "hello" in reader.run(f"docker run {flags} {reader.image} -c {script}", code=1)


def run_in_compose(reader):
    with reserved_ports() as port:
        cluster = Compose(reader, port)
        cluster.start()

        with cluster.writing():
            cluster.go_down_and_up()
            cluster.lose_a_volume()
            if EFFORT > 1:
                cluster.run_shop()
                cluster.kill(cluster.leader())
                cluster.kill("node")
                cluster.cut(cluster.leader())
                cluster.kill(*SERVICES)
                cluster.upgrade()
        cluster.check_writes()

        if EFFORT > 1:
            for lost, save in (KEEPERS, cluster.back_up), (SERVICES, cluster.salvage):
                cluster.lose_all_and_restore(lost, save())
                cluster.check_writes()

        cluster.switch_to_a_new_backend()
        cluster.check_writes()


def run_as_pods(reader):
    pods = Pods(reader)
    pods.start()
    pods.back_up()
    pods.seed("rehearsal")
    if EFFORT > 1:
        pods.keepers.upgrade()
        pods.keepers.grow()
        pods.keepers.shrink()
        pods.lose_a_volume()

    pods.lose_the_majority_and_salvage()
    if EFFORT > 1:
        pods.lose_all_and_restore()
