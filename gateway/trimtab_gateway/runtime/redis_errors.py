"""Describes a failed call to Redis, with the next step."""

import re

from redis.exceptions import NoPermissionError

from trimtab._redis_topology import describe_error

_SCRIPT_DENIALS = ("ACL failure in script", "The user executing the script can't")
"""Within a script, a denied command is an ordinary error. Its text depends on the version of Redis."""
_OUT_OF_MEMORY = "when used memory > 'maxmemory'"
_SCRIPT_LOCATION = re.compile(r" ?script: [0-9a-f]{40}, on @user_script:\d+\.?| \(call to f_[0-9a-f]{40}\)")


def explain_error(error: Exception) -> str:
    """Describe an error in one line, and point to the gateway's ACL if that is the cause. A timeout has no text."""
    text = _SCRIPT_LOCATION.sub("", describe_error(error))
    if _OUT_OF_MEMORY in text:
        return "Redis is at its maxmemory"
    if isinstance(error, NoPermissionError) or any(denial in text for denial in _SCRIPT_DENIALS):
        return f"{text}; see the user `gateway` in manifests/redis/users.acl"
    return text
