"""The source tree, the machine and the programs that a benchmark needs."""

import os
import pathlib
import platform
import resource
import shutil
import subprocess
import sys

ROOT = pathlib.Path(__file__).resolve().parents[2]
CACHE = pathlib.Path(os.environ.get("ROBUSTMQ_CACHE", pathlib.Path.home() / ".cache" / "robustmq"))


def log_progress(text):
    print(text, file=sys.stderr, flush=True)


def run(*command, **options):
    """Runs a command and raises an exception if it fails."""
    return subprocess.run([str(part) for part in command], check=True, stdin=subprocess.DEVNULL, **options)


def output_of(*command):
    """Returns the combined stdout and stderr of a command, or an empty string if it cannot run."""
    try:
        done = subprocess.run(
            [str(part) for part in command],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            timeout=60,
        )
    except OSError, subprocess.TimeoutExpired:
        return ""
    return done.stdout.decode(errors="replace").strip()


def machine():
    cpu = "unknown processor"
    for line in pathlib.Path("/proc/cpuinfo").read_text().splitlines():
        if line.startswith("model name"):
            cpu = line.split(":", 1)[1].strip()
            break
    pages = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    return {
        "cpu": cpu,
        "cores": os.cpu_count(),
        "memory_gb": round(pages / 2**30),
        "system": f"{platform.system()} {platform.release()}",
    }


def commit():
    name = output_of("git", "-C", ROOT, "rev-parse", "--short", "HEAD")
    # An earlier benchmark of the same run has written its results to these paths.
    results = (":!docs", ":!bench/results")
    changed = output_of("git", "-C", ROOT, "status", "--porcelain", "--untracked-files=no", *results)
    return f"{name}-dirty" if changed else name


def require_program(program, package):
    """Returns the path of a program, after installing its Debian package if necessary."""
    script = '. scripts/packages.sh && packages_for "$1"'
    run("bash", "-c", script, "install", f"{program}:{package}", cwd=ROOT, stdout=sys.stderr)
    return shutil.which(program) or sys.exit(f"{program} is not on the path after installing {package}")


def release_directory():
    """Returns Cargo's release directory, which `make build` uses."""
    return pathlib.Path(os.environ.get("CARGO_TARGET_DIR", CACHE / "target")) / "release"


def build(options):
    """Resolves `options.server` and `options.bench`, and builds them unless a server binary is given."""
    server = options.server or os.environ.get("ROBUST_SERVER_BIN")
    if not server:
        run("make", "build", cwd=ROOT, stdout=sys.stderr)
    options.server = pathlib.Path(server or release_directory() / "robust-server").resolve()
    options.bench = pathlib.Path(options.bench or options.server.with_name("robust-bench")).resolve()
    for binary in (options.server, options.bench):
        if not binary.is_file():
            sys.exit(f"{binary} does not exist: run `make build`, or name the binaries with --server and --bench")


def raise_descriptor_limit(connections):
    """Raises the file descriptor limit to its maximum. Returns how many of `connections` then fit."""
    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    return min(connections, hard - 1_100)
