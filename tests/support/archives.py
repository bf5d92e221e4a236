"""Unpack the tar archives that are committed with the tests."""

import tarfile
from pathlib import Path


def unpack_tar(path: Path, folder: Path) -> None:
    """Unpack a trusted archive into a folder, on any supported Python."""
    with tarfile.open(path) as archive:
        # Python 3.12 and 3.13 warn without a filter, but filters need 3.11.4, and Debian 12 has 3.11.2.
        archive.extraction_filter = getattr(tarfile, "data_filter", None)
        archive.extractall(folder)
