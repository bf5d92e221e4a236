"""Copy the Lua filters in gateway/lua into envoy.yaml, which must work as a single file. `--check` only compares."""

import argparse
import re
import sys
from pathlib import Path
from textwrap import indent

ROOT = Path(__file__).parents[1]
CONFIG = Path("manifests/components/gateway/envoy.yaml")
_BLOCK = re.compile(
    r"^(?P<head>(?P<margin> +)inline_string: \| # `make format` copies this from (?P<source>.+)\n)"
    r"(?:\n*(?P=margin) .*\n)*",
    re.MULTILINE,
)


def embed(config: str) -> str:
    """Return the configuration with the current text of its files in each block that names some."""

    def fill(block: re.Match[str]) -> str:
        source = "\n".join((ROOT / name).read_text(encoding="utf-8") for name in block["source"].split())
        return block["head"] + indent(source.rstrip() + "\n", block["margin"] + "  ")

    return _BLOCK.sub(fill, config)


def main() -> None:
    """Update or check envoy.yaml."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", action="store_true")
    is_check = parser.parse_args().check
    config = (ROOT / CONFIG).read_text(encoding="utf-8")
    if len(_BLOCK.findall(config)) != config.count("default_source_code:"):
        sys.exit(f"{CONFIG} has an inline_string that names no source file; move its Lua to gateway/lua")
    expected = embed(config)
    if expected == config:
        return
    if is_check:
        sys.exit(f"the Lua in {CONFIG} differs from gateway/lua; edit it there, and run `make format`")
    (ROOT / CONFIG).write_text(expected, encoding="utf-8")


if __name__ == "__main__":
    main()
