"""Runs the commands with which both READMEs send a first message and connect a second machine."""

import shlex

import pytest

from pages import DOCS, INSTALL_PAGE, blocks
from test_commands import READY

READMES = ["README.md", "README.zh-CN.md"]
IPV4, IPV6 = "192.0.2.1", "2001:db8::1"


def block_with(name, words):
    (text,) = (block.text for block in blocks(f"../{name}") if words in block.text)
    return text


def succeeded(result):
    output, status = result
    assert status == 0, "\n".join(output)
    return output


@pytest.fixture
def second_machine(terminal):
    """Returns a function that runs commands in another network namespace, which reaches the terminal's addresses."""

    def run(commands):
        return terminal.run(f"nsenter --net=second bash -ec {shlex.quote(commands)}")

    def configure(ipv4, ipv6):
        return f"ip address add {ipv4}/24 dev eth0 && ip address add {ipv6}/64 dev eth0 nodad && ip link set eth0 up"

    succeeded(terminal.run("touch second && unshare --net=second ip link set lo up"))
    succeeded(terminal.run("ip link add eth0 type veth peer name eth0 netns ./second"))
    succeeded(terminal.run(configure(IPV4, IPV6)))
    succeeded(run(configure("192.0.2.2", "2001:db8::2")))
    return run


@pytest.mark.parametrize("name", READMES)
def test_first_message_arrives_through_every_protocol(name, terminal):
    build, commands, expected, *_ = (block.text for block in blocks(f"../{name}"))
    assert [line.partition("#")[0].strip() for line in build.splitlines()] == ["make run", "make test"]
    terminal.run("bin/robust-server start &")
    assert terminal.run(READY)[1] == 0
    # The subshell is the second terminal, whose `wait` does not wait for the server.
    output, status = terminal.run(f"(\nset -e\n{commands})")
    assert (sorted(output), status) == (sorted(expected.splitlines()), 0)


@pytest.mark.parametrize("name", READMES)
def test_second_machine_connects_with_password(name, terminal, second_machine):
    init, start = (line.partition("#")[0] for line in block_with(name, "--listen").splitlines())
    clients = block_with(name, "PASSWORD").replace("SERVER", IPV4)
    output, status = terminal.run(start)
    assert status != 0 and "no user exists" in output[-1]
    password = succeeded(terminal.run(init))[1].removeprefix("password").strip()
    terminal.run(f"{start} &")
    succeeded(terminal.run(READY))
    assert succeeded(second_machine(clients.replace("PASSWORD", password))) == ["22.5"]
    for refused in (clients, clients.replace("-u admin -P PASSWORD", "")):
        output, status = second_machine(refused)
        assert status != 0 and "Connection Refused: " in output[0]
    findings = "\n".join(terminal.run(f"ROBUST_USER=admin ROBUST_PASSWORD={password} robust-ctl doctor")[0])
    assert "configured" in findings and "--listen" not in findings


def test_doctor_on_second_machine_names_listen_flag(terminal, second_machine):
    terminal.run("robust-server start &")
    succeeded(terminal.run(READY))
    assert "--listen" in second_machine(f"robust-ctl --url http://{IPV4}:8088 doctor")[0][-1]


@pytest.mark.parametrize(("listen", "host"), [("0.0.0.0", IPV4), (IPV4, IPV4), ("::", IPV6)])
def test_every_protocol_serves_second_machine(listen, host, terminal, second_machine):
    succeeded(terminal.run("robust-server init"))
    terminal.run(f"robust-server start --listen {listen} &")
    succeeded(terminal.run(READY))
    tests = shlex.quote(str(DOCS.parent / "tests"))
    succeeded(second_machine(f"PYTHONPATH={tests}/interop python {tests}/site/remote_clients.py {host} {IPV4}"))


@pytest.mark.parametrize("name", READMES)
def test_image_commands_are_those_that_the_release_tests_run(name):
    tested = "".join(block.text for block in blocks(INSTALL_PAGE) if block.section == "Containers")
    assert block_with(name, "docker run") == tested
