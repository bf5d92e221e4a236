"""Describes a failed call to Redis, with the next step."""

from redis.exceptions import NoPermissionError

from trimtab._redis_topology import describe_error

_SCRIPT_DENIALS = ("ACL failure in script", "The user executing the script can't")
"""Within a script, a denied command is an ordinary error. Its text depends on the version of Redis."""


def explain_error(error: Exception) -> str:
    """Describe an error in one line, and point to the gateway's ACL if that is the cause. A timeout has no text."""
    text = describe_error(error)
    if isinstance(error, NoPermissionError) or any(denial in text for denial in _SCRIPT_DENIALS):
        return f"{text}; see the user `gateway` in manifests/redis/users.acl"
    return text
