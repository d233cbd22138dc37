"""Runs the server under Callgrind, which counts the instructions of all threads in user space."""

import os
import re
import sys
from collections import Counter

from .environment import ROOT, require_program, run

sys.path.insert(0, str(ROOT / "tests/interop"))
from harness.api import Api
from harness.probes import init_admin, set_password
from harness.server import Server

USER, PASSWORD = "ada", "bench-only"


class Profile:
    """Each function's own instructions and the number of calls to it, from the text of a Callgrind file."""

    def __init__(self, text):
        self.text, self.instructions, self.calls = text, Counter(), Counter()
        names, current, is_call = {}, {}, False
        for line in text.splitlines():
            if function := re.match(r"(c?fn)=\((\d+)\)(?: (.*))?", line):
                current[function[1]] = names.setdefault(function[2], function[3] or function[2])
            elif line.startswith("calls="):
                self.calls[current["cfn"]] += int(line[6:].split()[0])
                is_call = True
            elif re.match(r"[\d+*-]", line):
                # The line after a call has the instructions of the called function.
                self.instructions[current["fn"]] += 0 if is_call else int(line.split()[1])
                is_call = False


class CallgrindServer(Server):
    """A server with one I/O worker. With `permissions`, clients must log in as USER, who has them."""

    start_timeout = 300

    def __init__(self, directory, binary, permissions=None):
        os.environ["ROBUST_SERVER_BIN"] = str(binary)
        self.user = permissions and USER
        password = permissions and init_admin(directory)
        try:
            super().__init__(directory, workers=1)
            if permissions:
                status, answer = Api(self, "admin", password).request("PUT", f"users/{USER}", permissions)
                assert status < 300, answer
                set_password(self, password, USER, PASSWORD)
        except BaseException:
            if self.process:
                self.close()
            raise

    def launch(self, more, env=None):
        options = ["-q", "--tool=callgrind", "--instr-atstart=no", "--callgrind-out-file=callgrind.out"]
        super().launch(more, env, [require_program("valgrind", "valgrind"), *options])

    def control(self, *command):
        run("vgdb", f"--pid={self.process.pid}", *command, capture_output=True)

    def profile(self, work):
        """Returns the profile of the server while `work` runs. It can be called once."""
        self.control("instrumentation", "on")
        work()
        self.control("dump")
        return Profile((self.directory / "callgrind.out.1").read_text())
