"""Tests that run at the same time never get the same port."""

import subprocess
import sys

from chaos.targets.local import PROJECT, free_ports


def test_a_port_that_nobody_listens_on_yet_is_not_given_out_again():
    mine = free_ports(200) + free_ports(200)
    program = "from chaos.targets.local import free_ports; print(*free_ports(400))"
    others = subprocess.check_output([sys.executable, "-c", program], cwd=PROJECT).split()
    assert len({*mine, *map(int, others)}) == 800
