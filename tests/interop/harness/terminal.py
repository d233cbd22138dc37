"""A pseudo-terminal for testing full-screen programs."""

import fcntl
import os
import pty
import re
import select
import signal
import struct
import subprocess
import termios

from .waiting import wait_until

# Escape sequences that move the cursor or color the text.
CONTROL = re.compile(r"\x1b(\[[0-?]*[ -/]*[@-~]|[@-Z\\-_=>])")


class Terminal:
    """A context manager that runs a program on a terminal of 40 lines and 120 columns."""

    def __init__(self, command, env=None):
        self.master, slave = pty.openpty()
        fcntl.ioctl(slave, termios.TIOCSWINSZ, struct.pack("HHHH", 40, 120, 0, 0))

        # Background jobs ignore SIGINT, and child processes would inherit that.
        def restore_sigint():
            signal.signal(signal.SIGINT, signal.SIG_DFL)

        streams = {"stdin": slave, "stdout": slave, "stderr": slave}
        self.process = subprocess.Popen(command, env=env, start_new_session=True, preexec_fn=restore_sigint, **streams)
        os.close(slave)
        self.written = b""

    def text(self):
        """Returns all output so far, with a space in place of each escape sequence."""
        while select.select([self.master], [], [], 0.05)[0]:
            try:
                self.written += os.read(self.master, 65536)
            except OSError:  # The program has closed its side.
                break
        return CONTROL.sub(" ", self.written.decode(errors="replace"))

    def wait_for(self, *words):
        """Waits until all the given words appear in the output."""
        wait_until(lambda: all(word in self.text() for word in words), f"the terminal shows {words}", 20)

    def end(self):
        """Waits for the program to exit and returns its status. Keeps reading so that the program cannot block."""
        wait_until(lambda: self.text() and self.process.poll() is not None, "the program exits", 20)
        return self.process.returncode

    def press(self, keys):
        os.write(self.master, keys.encode())

    def __enter__(self):
        return self

    def __exit__(self, *_):
        if self.process.poll() is None:
            self.process.kill()
        self.process.wait(10)
        os.close(self.master)
