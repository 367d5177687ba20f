"""Makes the same pyarrow and s3fs calls on moto and on the endpoint in the first argument.

For each seed on stdin, prints a JSON line with a list of [call, moto's result, the endpoint's result].
"""

import json
import logging
import random
import sys

import s3fs
from moto.server import ThreadedMotoServer
from pyarrow import fs as arrow

# No name is both a file and a directory, which a folder cannot represent.
DIRS = ["a", "a/b", "a/b/c", "d"]
GENERATED_CALLS = 20


class Clients:
    def __init__(self, endpoint):
        self.s3fs = s3fs.S3FileSystem(key="key", secret="secret", endpoint_url=endpoint, use_listings_cache=False)
        self.arrow = arrow.S3FileSystem(access_key="key", secret_key="secret", region="us-east-1", endpoint_override=endpoint)

    def arrow_write(self, path):
        with self.arrow.open_output_stream(f"{path}/x") as file:
            file.write(b"arrow")

    def arrow_list(self, path, recursive=False):
        return sorted((info.path, info.size) for info in self.arrow.get_file_info(arrow.FileSelector(path, recursive=recursive)))

    def checksum_sees_edit(self, path):
        self.s3fs.pipe(f"{path}/y", b"1.08")
        old = self.s3fs.checksum(f"{path}/y")
        self.s3fs.pipe(f"{path}/y", b"1.09")
        return self.s3fs.checksum(f"{path}/y") != old

    def read_replaced_file(self, path):
        self.s3fs.pipe(f"{path}/y", b"old")
        with self.s3fs.open(f"{path}/y") as file:
            self.s3fs.pipe(f"{path}/y", b"new")
            return file.read().decode()

    def remove_tree(self, path):
        self.s3fs.rm(path, recursive=True)
        return self.s3fs.exists(path)


CALLS = {
    "pyarrow create_dir": lambda c, path: c.arrow.create_dir(path),
    "pyarrow list": Clients.arrow_list,
    "pyarrow write": Clients.arrow_write,
    "pyarrow delete_file": lambda c, path: c.arrow.delete_file(f"{path}/x"),
    "pyarrow list recursively": lambda c, path: c.arrow_list(path, recursive=True),
    "s3fs checksum": Clients.checksum_sees_edit,
    "s3fs read replaced file": Clients.read_replaced_file,
    "s3fs ls": lambda c, path: c.s3fs.ls(path),
    "s3fs rm recursively": Clients.remove_tree,
    "s3fs rm_file": lambda c, path: c.s3fs.rm_file(f"{path}/y"),
    "pyarrow get_file_info": lambda c, path: c.arrow.get_file_info(path).type.name,
    "pyarrow move": lambda c, path: c.arrow.move(f"{path}/x", f"{path}/y"),
    "pyarrow delete_dir_contents": lambda c, path: c.arrow.delete_dir_contents(path),
    "pyarrow delete_dir": lambda c, path: c.arrow.delete_dir(path),
}


def run(clients, name, root, path):
    """Returns the call's result or the type of its error, and the keys that exist afterward."""
    try:
        result = CALLS[name](clients, f"{root}/{path}")
    except OSError as error:
        result = type(error).__name__
    return result, clients.s3fs.find(root)


logging.getLogger("werkzeug").setLevel(logging.ERROR)
moto = ThreadedMotoServer("127.0.0.1", 0, verbose=False)
moto.start()
both = [Clients("http://%s:%d" % moto.get_host_and_port()), Clients(sys.argv[1])]
both[0].s3fs.mkdir("drop")
for case, seed in enumerate(sys.stdin):
    rng = random.Random(int(seed))
    generated = [(rng.choice(list(CALLS)), rng.choice(DIRS)) for _ in range(GENERATED_CALLS)]
    # The first case makes every call on one directory, in the order above.
    calls = generated if case else [(name, "a/b") for name in CALLS]
    results = [[f"{name} {path}", *(run(clients, name, f"drop/{case}", path) for clients in both)] for name, path in calls]
    print(json.dumps(results), flush=True)
