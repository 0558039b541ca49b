"""Compiles programs against the libraries of the tests' build, which a new Cargo project would compile again."""

import json
import os
import re
import subprocess
from pathlib import Path


class Libraries:
    def __init__(self, messages):
        """Reads the output of `cargo build --message-format=json`."""
        self.files = [Path(file) for line in messages for file in json.loads(line).get("filenames", [])]

    def find(self, name):
        return next(file for file in self.files if re.fullmatch(rf"lib{name}(-\w+)?\.rlib", file.name))

    def options(self, anchor, names, alias=None):
        """Returns rustc's options for `anchor` and `names`. Of several builds, selects the one that `anchor` uses."""
        library = self.find(anchor)
        directory = library.parent if library.parent.name == "deps" else library.parent / "deps"
        env = os.environ | {"RUSTC_BOOTSTRAP": "1"}
        listing = subprocess.check_output(["rustc", "-Zls=root", library], env=env, text=True)
        options = [f"-Ldependency={directory}", f"--extern={alias or anchor}={library}"]
        for name in names:
            used = re.search(rf" ({name}-\w+)", listing)
            file = directory / f"lib{used[1]}.rlib" if used else self.find(name)
            # A crate of macros is a shared library.
            options.append(f"--extern={name}={file if file.exists() else file.with_suffix('.so')}")
        return options

    def minimal_options(self, names):
        """Like `options`, with the runtime that has only the features of the README's manifest."""
        return self.options("outbox_runtime_minimal", names, alias="outbox_runtime")
