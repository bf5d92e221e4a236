"""Where the project is published. The build also runs this file, so it imports nothing."""

PROJECT_URL = ""
"""The repository's web address, such as https://git.example/team/trimtab. Without one, links stay relative."""


def locate_file(path: str, *, raw: bool = False) -> str:
    """Return the URL of a path in the repository, or the path itself if the project has no URL.

    The URL names the default branch, because an installation from Git may have no tag. An image needs `raw`.
    """
    if not PROJECT_URL:
        return path
    view = "raw" if raw else "blob"
    return f"{PROJECT_URL.rstrip('/')}/{view}/HEAD/{path}"


DOCS = locate_file("docs")
"""The manual's folder, for messages that cite a page."""
