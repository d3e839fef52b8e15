#!/usr/bin/env python3
"""Runs $PROGRAM on a pseudoterminal and types one line of standard input at each prompt.

Passes on the arguments and the exit code. Fails if echo stays enabled at a prompt.
"""

import os
import pty
import sys
import termios
import time

pid, terminal = pty.fork()
if pid == 0:
    os.execv(os.environ["PROGRAM"], sys.argv)
for secret in sys.stdin.buffer:
    output = b""
    while not output.endswith(b": "):
        output += os.read(terminal, 1)
    deadline = time.monotonic() + 20
    while termios.tcgetattr(terminal)[3] & termios.ECHO:
        if time.monotonic() > deadline:
            sys.exit(f"echo is enabled at the prompt {output}")
        time.sleep(0.01)
    os.write(terminal, secret)
sys.exit(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
