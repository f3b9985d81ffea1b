"""The exit of a process that still serves costs no task an attempt."""

import pytest
from support.applications import python

pytestmark = [pytest.mark.slow, pytest.mark.every_python, pytest.mark.full_exit]

SERVICE = """
import asyncio, atexit, sys, threading, time
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from dengine_sm import Machine, after_commit, command, connect, query, task
from dengine_sm.application import pending_tasks
from support.polling import until

has_begun, is_exiting = threading.Event(), threading.Event()

@task(attempts=1, concurrency=1, shutdown_grace=timedelta(seconds=60))
def upload() -> None:
    has_begun.set()
    is_exiting.wait()
    time.sleep(0.2)  # an exit that does not wait shuts the pools down meanwhile
    try:
        asyncio.run(asyncio.to_thread(print, "uploaded"))
    except RuntimeError as exc:
        raise OSError("no upload") from exc

class Shop(Machine):
    @command
    def order(self) -> None:
        after_commit(upload)

    @query
    def tasks(self) -> list[str]:
        return [f"{one.state} {one.failures}" for one in pending_tasks(self)]

def order():
    shop.execute(Shop.order)
    has_begun.wait()

atexit.register(lambda: print(connect(Shop, sys.argv[1], readonly=True).query(Shop.tasks)))
shop = connect(Shop, sys.argv[1])
shop.serve()
"""


def output_of(ending, directory):
    with python("-c", f"{SERVICE}{ending}\nis_exiting.set()", str(directory)) as service:
        return service.stdout.read().splitlines()


def test_a_running_task_can_use_a_pool_and_no_backlog_begins(tmp_path):
    idle_pool = "(pool := ThreadPoolExecutor()).submit(int)"  # its thread is no server

    assert output_of(f"{idle_pool}, order(), order()", tmp_path) == ["uploaded", "['pending 0']"]


def test_a_task_that_begins_after_the_shutdown_of_the_pools_keeps_its_attempt(tmp_path):
    assert output_of("atexit.register(order)", tmp_path) == ["['failing 0']"]


def test_tasks_run_and_fail_in_a_program_that_outlives_its_main_thread(tmp_path):
    ending = """
def serve():
    threading.main_thread().join()
    order()
    until(lambda: shop.query(Shop.tasks) == ['failed 1'])
order(), threading.Thread(target=serve).start()
"""

    assert output_of(ending, tmp_path) == ["uploaded", "['failed 1']"]


def test_tasks_begin_beside_a_long_one_while_a_server_thread_goes_on(tmp_path):
    ending = """
from dengine_sm.application._tasks.process_exit import exit_hook
has_ended, has_mailed = threading.Event(), threading.Event()

@task(shutdown_grace=timedelta(seconds=60))
def upload() -> None:
    if has_begun.is_set():
        return has_mailed.set()
    has_begun.set()
    asyncio.run(asyncio.to_thread(print, has_mailed.wait(20)))

async def note_end():
    has_ended.set()

order()
[place] = exit_hook()._loops.values()
exit_hook()._loops[note_end] = place  # it runs when the runner has heard of the exit
threading.Thread(target=lambda: (has_ended.wait(), order(), threading.main_thread().join())).start()
"""

    assert output_of(ending, tmp_path) == ["True", "[]"]


def test_a_task_that_an_atexit_handler_stops_has_time_to_end(tmp_path):
    ending = """
@task(shutdown_grace=timedelta(seconds=1.5))
def upload() -> None:
    has_begun.set()
    must_stop.wait()
    time.sleep(0.2)
    print("saved")

must_stop = threading.Event()
order(), atexit.register(must_stop.set)
"""

    assert output_of(ending, tmp_path) == ["saved", "[]"]


def test_a_task_that_fails_after_its_grace_stays_pending(tmp_path):
    ending = """
import sqlite3
database = sqlite3.connect(":memory:", check_same_thread=False)
is_closed = threading.Event()

@task(attempts=1, shutdown_grace=timedelta(seconds=0.2))
def upload() -> None:
    has_begun.set()
    is_closed.wait()
    database.execute("SELECT 1")

order(), atexit.register(is_closed.set), atexit.register(database.close)
"""

    assert output_of(ending, tmp_path) == ["['pending 0']"]


def test_a_failure_counts_while_the_exit_waits_for_a_longer_grace(tmp_path):
    ending = """
from dengine_sm.application._tasks.scheduler import TaskRunner
is_waiting = threading.Event()
spend = TaskRunner._spend_grace
TaskRunner._spend_grace = lambda runner: (spend(runner), is_waiting.set())[0]

@task(shutdown_grace=timedelta(seconds=10))
def slow() -> None:
    has_begun.set()
    until(lambda: 'failed 1' in shop.query(Shop.tasks))

@task(attempts=1, shutdown_grace=timedelta(0))
def card() -> None:
    has_begun.set()
    is_waiting.wait()
    raise ValueError

for upload in slow, card:
    order(), has_begun.clear()
"""

    assert output_of(ending, tmp_path) == ["['failed 1']"]


def test_a_runtime_error_of_the_task_itself_uses_up_its_attempt(tmp_path):
    ending = """
@task(attempts=1)
def upload() -> None:
    has_begun.set()
    raise RuntimeError("the provider is in a shutdown")

atexit.register(order)
"""

    assert output_of(ending, tmp_path) == ["['failed 1']"]


BLOCKED_NODE = """
import asyncio, pathlib, sys, threading
from dengine_sm import Machine
from dengine_sm.application._tasks import process_exit
from support.applications import node_of

class Shop(Machine):
    stock: int = 0

async def main():
    async with node_of(Shop, pathlib.Path(sys.argv[1])):
        while not process_exit.exit_hook()._loops:
            await asyncio.sleep(0.005)
        is_blocked.set()
        threading.Event().wait()

is_blocked, process_exit._BLOCKED_S = threading.Event(), 0.01
threading.Thread(target=asyncio.run, args=[main()], daemon=True).start()
is_blocked.wait()
"""


def test_a_blocked_event_loop_in_a_daemon_thread_does_not_keep_the_process(tmp_path):
    with python("-c", BLOCKED_NODE, str(tmp_path)) as service:
        try:
            assert service.wait(30) == 0
        finally:
            service.kill()
