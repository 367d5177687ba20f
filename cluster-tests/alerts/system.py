"""Time, threads and processes. Everything that is started here ends with the suite's PID namespace."""
import contextlib
import itertools
import os
import shutil
import subprocess
import threading
import time
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
WARREN = Path(os.environ.get("WARREN_BIN", ROOT / "target/debug/warren")).resolve()
POSTGRES_BIN = max(Path("/usr/lib/postgresql").glob("*/bin/initdb")).parent

# The network namespace is private, so every port is free. These are below the ranges that gateways assign.
PORTS = itertools.count(10000)
speed = 1


class Failure(Exception):
    """A check failed."""


def require(condition, message):
    if not condition:
        raise Failure(message)


def minutes(count):
    """Returns how many seconds `count` minutes take at the selected speed."""
    return count * 60 / speed


def clock(unix_time=None):
    return time.strftime("%T", time.localtime(unix_time))


def wait_for(what, condition, timeout=90):
    """Returns the first true result of `condition`, which may fail meanwhile."""
    deadline, error = time.monotonic() + timeout, ""
    while time.monotonic() < deadline:
        try:
            if result := condition():
                return result
        except (OSError, Failure) as cause:
            error = f" ({cause})"
        time.sleep(0.5)
    raise Failure(f"timed out waiting for {what}{error}")


def start_thread(function, *args):
    thread = threading.Thread(target=function, args=args, daemon=True)
    thread.start()
    return thread


def run(*command, check=True, **options):
    done = subprocess.run([str(word) for word in command], capture_output=True, text=True, **options)
    require(not (check and done.returncode), f"{' '.join(done.args[1:4])}: {(done.stderr or done.stdout).strip()}")
    return done.stdout.strip()


class Process:
    """A server that can be restarted. It runs in `directory`, and logs to `directory`.log."""

    def __init__(self, directory, *command, **options):
        self.directory, self.command, self.options = directory, [str(word) for word in command], options
        directory.mkdir(exist_ok=True)

    def start(self):
        with open(f"{self.directory}.log", "a") as log:
            self.child = subprocess.Popen(self.command, cwd=self.directory, stdout=log, stderr=log, **self.options)

    def stop(self, signal=9):
        self.child.send_signal(signal)
        self.child.wait()


def mount_disk(path):
    run("mount", "--mkdir", "-t", "tmpfs", "-o", "size=8g,mode=700", "disk", path)
    return path


def fill_disk(path):
    """Keeps the disk full until `free_disk`, because a gateway frees space when it restarts."""
    def refill():
        while os.fstat(filler).st_nlink:
            with contextlib.suppress(OSError):
                os.write(filler, bytes(2**20))
            time.sleep(0.1)
        os.close(filler)

    filler = os.open(path / "filler", os.O_CREAT | os.O_WRONLY)
    run("mount", "-o", f"remount,size={shutil.disk_usage(path).used + 2**20}", path)
    start_thread(refill)


def free_disk(path):
    (path / "filler").unlink()
    run("mount", "-o", "remount,size=8g", path)
