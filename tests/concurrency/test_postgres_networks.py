"""Workers on two hosts use one server, while the network connection of one host is cut.

Each host is a network namespace, which is connected to this one by a veth pair. A proxy at its end forwards the data to
the server.
"""

import ctypes
import os
import shutil
import subprocess
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

import pytest
from sqlalchemy import URL

from tests.concurrency.postgres_load import Plan
from tests.concurrency.postgres_stress import DRIVERS, read, work
from tests.support.postgres_checks import Note, deadlocks, drained, faults, wrong_states
from tests.support.processes import Ready, children
from tests.support.proxy import start_proxy

pytestmark = [
    pytest.mark.postgresql,
    pytest.mark.slow,
    pytest.mark.skipif(
        getattr(os, "geteuid", lambda: 1)() != 0 or shutil.which("ip") is None,
        reason="network namespaces need root and the command ip",
    ),
]

CUT = 2.0
"""The seconds for which the connection is cut: longer than most leases."""


class Host(NamedTuple):
    """A network namespace. `address` is the address of this end of the veth pair."""

    name: str
    address: str

    def link(self, state: str) -> None:
        ip("link", "set", self.name, state)


def ip(*arguments: str) -> None:
    done = subprocess.run(["ip", *arguments], capture_output=True, text=True, timeout=20, check=False)
    assert done.returncode == 0, f"ip {' '.join(arguments)}: {done.stderr}"


@pytest.fixture
def hosts() -> Iterator[list[Host]]:
    allowed = subprocess.run(["unshare", "--net", "true"], capture_output=True, text=True, timeout=20, check=False)
    if allowed.returncode != 0:
        pytest.skip(f"network namespaces are not possible: {allowed.stderr.strip()}")
    with ExitStack() as stack:
        made = []
        for number in (1, 2):
            host = Host(f"qs{os.getpid() % 100_000}n{number}", f"10.213.{number}.1")
            ip("netns", "add", host.name)
            stack.callback(ip, "netns", "del", host.name)  # also deletes the veth pair
            ip("link", "add", host.name, "type", "veth", "peer", "name", "server", "netns", host.name)
            ip("address", "add", f"{host.address}/24", "dev", host.name)
            host.link("up")
            ip("-n", host.name, "address", "add", f"10.213.{number}.2/24", "dev", "server")
            ip("-n", host.name, "link", "set", "server", "up")
            made.append(host)
        yield made


def work_on(ready: Ready, host: str, url: str, driver: str, path: str, plan: Plan) -> None:
    """Move this process into the namespace of a host, and run workers there."""
    namespace = os.open(f"/run/netns/{host}", os.O_RDONLY)
    assert ctypes.CDLL(None, use_errno=True).setns(namespace, 0x40000000) == 0, os.strerror(ctypes.get_errno())
    os.close(namespace)
    work(ready, url, driver, path, plan, publishers=0, naive=False)


def test_workers_on_two_hosts_keep_all_guarantees_if_one_host_is_disconnected_for_a_moment(
    url: URL, hosts: list[Host], tmp_path: Path
) -> None:
    plan = Plan(claims=10**9, seconds=6, groups=20, publishing=0.3, killed=True)
    calls = []
    with ExitStack() as stack:
        for host in hosts:
            proxy = stack.enter_context(start_proxy(url, host.address))
            target = proxy.url.render_as_string(hide_password=False)
            calls += [
                (work_on, host.name, target, driver, str(tmp_path / f"{host.name} {driver}"), plan)
                for driver in DRIVERS
            ]
        running = stack.enter_context(children(*calls))
        for child in running:
            child.wait_until_ready()
        for child in running:
            child.go()
        time.sleep(1.5)
        hosts[0].link("down")
        cut = time.time()
        time.sleep(CUT)
        restored = time.time()
        hosts[0].link("up")
        for child in running:
            child.result(60)
    notes = {host.name: [n for path in tmp_path.glob(f"{host.name} *") for n in read(path)] for host in hosts}
    done = [note for each in notes.values() for note in each] + drained(url)
    assert faults(done) == Counter()
    assert wrong_states(url) == []
    assert deadlocks(url) == 0
    there, elsewhere = notes[hosts[0].name], notes[hosts[1].name]
    assert held(there, 0, cut)
    assert not held(there, cut + 0.2, restored), "the connection was not cut"
    assert held(there, restored, restored + 60), "the workers did not continue after the interruption"
    assert held(elsewhere, cut + 0.2, restored), "the other host was interrupted, too"


def held(notes: list[Note], since: float, until: float) -> int:
    return sum(note.what == "held" and since < note.at < until for note in notes)
