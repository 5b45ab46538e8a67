#!/usr/bin/env python3
"""Prints a CycloneDX SBOM of the programs, the console, the Terraform provider and the OCI images.

Usage: sbom.py VERSION GO_MODULES DEBIAN_PACKAGES
"""

import json
import re
import subprocess
import sys
from pathlib import Path
from urllib.parse import quote

TOP = Path(__file__).resolve().parents[2]
CARGO_TREE = "cargo tree --locked -p hearth -p hearthd --edges normal --prefix none --color never --format {p}|{l}|"


def components(kind, pattern, text):
    """The pattern's groups are the name, the version and optionally the license."""
    found = sorted(set(re.findall(pattern, text, re.MULTILINE)))
    if not found:
        sys.exit(f"error: found no {kind} packages for the SBOM")
    for name, version, *licenses in found:
        purl = f"pkg:{kind}/{quote(name)}@{quote(version, safe=':')}"
        component = {"type": "library", "bom-ref": purl, "purl": purl, "name": name, "version": version}
        if any(licenses):
            component["licenses"] = [{"expression": re.sub(" ?/ ?", " OR ", licenses[0])}]
        yield component


def main(version, go_modules, debian_packages):
    crates = subprocess.check_output(CARGO_TREE.split(), cwd=TOP, text=True)
    bundled = (TOP / "console/dist/licenses.txt").read_text(encoding="utf-8")
    document = {
        "bomFormat": "CycloneDX",
        "specVersion": "1.5",
        "version": 1,
        "metadata": {"component": {"type": "application", "name": "hearth", "version": version}},
        "components": [
            *components("cargo", r"^(\S+) v([^\s|]+)(?: \(proc-macro\))?\|(.*)\|", crates),
            *components("npm", r"^## (\S+) - (\S+)(?: \((.*)\))?$", bundled),
            *components("golang", r"^\tdep\t(?!hearth\.)(\S+)\t(\S+)", Path(go_modules).read_text()),
            *components("deb/debian", r"^(\S+) (\S+)$", Path(debian_packages).read_text()),
        ],
    }
    print(json.dumps(document, indent=2))


main(*sys.argv[1:])
