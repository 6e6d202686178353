"""Collects the licenses and notices of the third-party code in the binary.

The texts come from the sources of each crate, so they include the NOTICE files that the Apache
license requires, and the licenses of bundled C libraries. `deny.toml` lists the allowed licenses.
"""

import collections
import json
import re
import subprocess
import sys
from pathlib import Path

LICENSE_FILE = re.compile(r"(licen[cs]e|copying|copyright|notice)(?!.*\.rs$)", re.IGNORECASE)
# The paths are relative to the repository. Of a choice of licenses, the first one here is used.
STANDARD_TEXTS = {
    "Apache-2.0": "LICENSE",
    "MIT": "alluvium/packaging/spdx/MIT.txt",
    "BSD-3-Clause": "alluvium/packaging/spdx/BSD-3-Clause.txt",
}
INTRODUCTION = """\
alluvium contains the Rust standard library (MIT OR Apache-2.0), the crates below, and the packages
of its web console. Their licenses and notices follow the list. For a crate that is published
without a license file, the standard text of its license is included; the list names its authors
or its repository.
"""


def render(root):
    """Returns the list of crates, followed by each distinct text with the files that have it."""
    sections = [INTRODUCTION]
    files_by_text = collections.defaultdict(list)
    for crate in list_linked_crates(root):
        name = f"{crate['name']} {crate['version']}"
        details = [f"{name}: {crate['license']}", crate["repository"], *crate["authors"]]
        sections.append("\n    ".join(filter(None, details)))

        for title, path in find_license_files(crate, root).items():
            text = path.read_text(errors="replace").strip()
            files_by_text[text].append(f"== {name}: {title}")

    for text, files in files_by_text.items():
        sections += ["", *files, "", text]
    sections += ["", (root / "server/console/dist/LICENSES.txt").read_text()]
    return "\n".join(sections)


def find_license_files(crate, root):
    """Returns a crate's license files by title, or else the standard text of its license."""
    directory = Path(crate["manifest_path"]).parent
    files = {
        str(path.relative_to(directory)): path
        for path in sorted(directory.rglob("*"))
        if LICENSE_FILE.match(path.name) and path.is_file()
    }
    if files:
        return files

    choices = (crate["license"] or "").split(" OR ")
    for identifier, path in STANDARD_TEXTS.items():
        if identifier in choices:
            return {f"standard text of {identifier}": root / path}
    sys.exit(f"missing license text for {crate['name']}: add {crate['license']} to STANDARD_TEXTS")


def list_linked_crates(root):
    """Returns Cargo's metadata for the third-party crates that the binary links on this machine."""

    def cargo(*arguments):
        return subprocess.check_output(["cargo", *arguments, "--locked"], cwd=root, text=True)

    tree = cargo("tree", "--package=alluvium", "--edges=normal,no-proc-macro", "--prefix=none")
    linked = set(re.findall(r"^(\S+) v(\S+)", tree, re.MULTILINE))
    return [
        crate
        for crate in json.loads(cargo("metadata", "--format-version=1"))["packages"]
        if crate["source"] and (crate["name"], crate["version"]) in linked
    ]


if __name__ == "__main__":
    sys.stdout.write(render(Path(__file__).resolve().parents[2]))
