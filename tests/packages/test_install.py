"""Tests scripts/install.sh with intact and tampered releases that are served on loopback."""

import functools
import hashlib
import http.server
import os
import platform
import shutil
import subprocess
import tarfile
import tempfile
import threading
from pathlib import Path

import pytest

from harness.server import HOST, binary, plain_environment

SCRIPT = Path(__file__).parents[2] / "scripts/install.sh"
NAME = f"robustmq-{platform.machine()}-linux"
SHELLS = [shell for shell in ("dash", "bash", "busybox") if shutil.which(shell)]


@pytest.fixture
def release(tmp_path):
    """Returns a release directory like that of scripts/release.sh, with the binary under test."""
    directory, content = tmp_path / "release", tmp_path / NAME
    directory.mkdir()
    (content / "bin").mkdir(parents=True)
    (content / "share/man/man1").mkdir(parents=True)
    shutil.copy(binary(), content / "bin/robust-server")
    (content / "share/man/man1/robust-server.1").write_text(".TH robust-server 1\n")
    with tarfile.open(directory / f"{NAME}.tar.gz", "w:gz", compresslevel=1) as archive:
        archive.add(content, NAME)
    write_checksums(directory)
    return directory


def write_checksums(directory):
    archive = directory / f"{NAME}.tar.gz"
    (directory / "SHA256SUMS").write_text(f"{hashlib.sha256(archive.read_bytes()).hexdigest()}  {archive.name}\n")


@pytest.fixture
def address(release):
    """Serves the release over HTTP and yields its URL."""

    class Quiet(http.server.SimpleHTTPRequestHandler):
        def log_message(self, *_):
            pass

    server = http.server.ThreadingHTTPServer((HOST, 0), functools.partial(Quiet, directory=release))
    threading.Thread(target=server.serve_forever, daemon=True).start()
    yield f"http://{HOST}:{server.server_port}"
    server.shutdown()
    server.server_close()


def install(home, *options, shell="sh"):
    command = [shell, "sh"] if shell == "busybox" else [shell]
    return subprocess.run(
        [*command, SCRIPT, "--prefix", home / "prefix", *options],
        env=plain_environment() | {"HOME": str(home)},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=60,
    )


def assert_failed(home, done, *words):
    assert done.returncode != 0, done.stdout
    for word in words:
        assert word in done.stderr, done.stderr
    assert not (home / "prefix").exists(), "a failed installation must leave no files"


@pytest.mark.parametrize("shell", SHELLS)
def test_installs_from_url(tmp_path, address, shell):
    done = install(tmp_path, "--from", address, shell=shell)
    assert done.returncode == 0, done.stderr
    assert "start it:" in done.stdout
    version = subprocess.run([tmp_path / "prefix/bin/robust-server", "version"], capture_output=True, check=True)
    assert version.stdout.startswith(b"robust-server ")
    assert (tmp_path / "prefix/share/man/man1/robust-server.1").exists()


def test_installs_from_directory_over_running_server(tmp_path, release):
    assert install(tmp_path, "--from", release).returncode == 0
    server = tmp_path / "prefix/bin/robust-server"
    running = subprocess.Popen(
        [server, "start", "--data-dir", tmp_path / "data", *(f"--set={p}.listen={HOST}:0" for p in ("mqtt", "http"))]
        + [f"--set={p}.listen=" for p in ("kafka", "nats", "amqp")],
        env=plain_environment(),
        stderr=subprocess.DEVNULL,
    )
    try:
        done = install(tmp_path, "--from", release)
        assert done.returncode == 0, done.stderr
        assert running.poll() is None
    finally:
        running.kill()
        running.wait()


def test_tampered_archive_is_rejected(tmp_path, release, address):
    with (release / f"{NAME}.tar.gz").open("ab") as archive:
        archive.write(b"\0")
    assert_failed(tmp_path, install(tmp_path, "--from", address), "checksum mismatch", NAME)


def test_archive_without_checksum_is_rejected(tmp_path, release, address):
    (release / "SHA256SUMS").write_text(f"{'0' * 64}  other.tar.gz\n")
    assert_failed(tmp_path, install(tmp_path, "--from", address), "has no entry")


def test_missing_release_is_reported(tmp_path, address):
    assert_failed(tmp_path, install(tmp_path, "--from", f"{address}/nowhere"), "failed to fetch", "SHA256SUMS")


def test_release_address_comes_from_the_environment(tmp_path, release, address, monkeypatch):
    monkeypatch.delenv("ROBUSTMQ_RELEASE_URL", raising=False)
    assert_failed(tmp_path, install(tmp_path), "set ROBUSTMQ_RELEASE_URL")
    shutil.copytree(release, tmp_path / "latest/download")
    shutil.move(tmp_path / "latest", release)
    monkeypatch.setenv("ROBUSTMQ_RELEASE_URL", address)
    done = install(tmp_path)
    assert done.returncode == 0, done.stderr


@pytest.mark.skipif(shutil.which("ssh-keygen") is None, reason="needs ssh-keygen")
def test_signature_is_verified_when_key_is_given(tmp_path, release, address):
    def key(name):
        path = tmp_path / name
        subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", path], check=True)
        return path

    def sign(key):
        (release / "SHA256SUMS.sig").unlink(missing_ok=True)
        command = ["ssh-keygen", "-q", "-Y", "sign", "-f", key, "-n", "robustmq", release / "SHA256SUMS"]
        subprocess.run(command, check=True, capture_output=True)

    trusted, untrusted = key("ours"), key("foreign")
    options = ("--from", address, "--key", f"{trusted}.pub")
    assert_failed(tmp_path, install(tmp_path, *options), "failed to fetch", "SHA256SUMS.sig")
    sign(untrusted)
    assert_failed(tmp_path, install(tmp_path, *options), "was not signed by")
    sign(trusted)
    done = install(tmp_path, *options)
    assert done.returncode == 0, done.stderr
    # The signature does not match checksums that were recomputed for a tampered archive.
    with (release / f"{NAME}.tar.gz").open("ab") as archive:
        archive.write(b"\0")
    write_checksums(release)
    shutil.rmtree(tmp_path / "prefix")
    assert_failed(tmp_path, install(tmp_path, *options), "was not signed by")


@pytest.mark.skipif(os.getuid() != 0, reason="the other tests already run without root")
def test_installs_without_root(release):
    # Only root can access tmp_path.
    with tempfile.TemporaryDirectory() as directory:
        home = Path(directory)
        shutil.copytree(release, home / "release")
        shutil.copy(SCRIPT, home / "install.sh")
        shutil.chown(home, "nobody")
        done = subprocess.run(
            ["sh", home / "install.sh", "--from", home / "release"],
            user="nobody",
            env={"PATH": os.environ["PATH"], "HOME": directory},
            capture_output=True,
            text=True,
        )
        assert done.returncode == 0, done.stderr
        assert (home / ".local/bin/robust-server").exists()
