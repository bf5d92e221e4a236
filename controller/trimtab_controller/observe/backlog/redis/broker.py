"""Read-only access to a broker, on which a refused command is noted instead of failing the others."""

from collections.abc import Iterable, Mapping
from importlib.resources import files
from typing import Any

import redis as redis_py

from trimtab_common.errors import Denied, DependencyError, Rejected, Unreachable
from trimtab_controller.clients.redis import SYSTEM, Client, redis_errors, translate_redis_error

type Command = tuple[Any, ...]

SCRIPT = "EVAL_RO"


def read_script(*names: str) -> str:
    """Return the text of this package's Lua files, joined."""
    return "".join(files(__package__).joinpath(f"{name}.lua").read_text(encoding="utf-8") for name in names)


def as_text(reply: str | bytes) -> str:
    """Return a reply as text, whether or not the client decodes."""
    return reply if isinstance(reply, str) else reply.decode(errors="replace")


def is_refusal(error: Exception) -> bool:
    """Return whether Redis is up, and will not run the command: because of an ACL, or of a key's type."""
    is_reply = isinstance(error, redis_py.ResponseError)
    return is_reply and isinstance(translate_redis_error(error), Denied | Rejected)


def is_wrong_type(refusal: DependencyError) -> bool:
    """Return whether a command was refused because its key holds another type."""
    return "WRONGTYPE" in refusal.message


def describe_refusal(refusals: Iterable[DependencyError]) -> str:
    """Return the message of the first refusal that a wider ACL may lift; empty if there is none."""
    return next((refusal.message for refusal in refusals if not is_wrong_type(refusal)), "")


class Broker:
    """One Redis server or cluster that holds tasks."""

    def __init__(self, client: redis_py.Redis) -> None:
        self.client = client
        self.database = int(client.connection_pool.connection_kwargs.get("db", 0))
        self.has_eval_ro = True

    def run[Name](self, commands: Mapping[Name, Command]) -> tuple[dict[Name, Any], dict[Name, DependencyError]]:
        """Run the commands in one round trip, and return the replies and the refusals, by the commands' names.

        Raises:
            DependencyError: Redis, or one shard of it, is unavailable.
        """
        if not commands:
            return {}, {}
        pipeline: Any = self.client.pipeline(transaction=False)
        for verb, *arguments in commands.values():
            pipeline.execute_command("EVAL" if verb == SCRIPT and not self.has_eval_ro else verb, *arguments)
        with redis_errors():
            results = dict(zip(commands, pipeline.execute(raise_on_error=False), strict=True))
        errors = {name: result for name, result in results.items() if isinstance(result, Exception)}
        for name, error in errors.items():
            if not is_refusal(error):
                raise translate_redis_error(error)
            if self.has_eval_ro and commands[name][0] == SCRIPT and "unknown command" in str(error):  # Redis 6.2
                self.has_eval_ro = False
                return self.run(commands)
        replies = {name: result for name, result in results.items() if name not in errors}
        return replies, {name: translate_redis_error(error) for name, error in errors.items()}

    def require_current_data(self) -> None:
        """Raise `DependencyError` if the server is a replica without its primary. A user may lack access to INFO."""
        with redis_errors():
            if isinstance(self.client, Client) and self.client.clustered():  # only its primaries are read
                return
        replies, _ = self.run({"replication": ("INFO", "replication")})
        if replies.get("replication", {}).get("master_link_status") == "down":
            raise Unreachable(SYSTEM, "the server is a replica that has lost its primary, so its data is out of date")

    def pool_of(self, key: str) -> redis_py.ConnectionPool:
        """Return the connection pool of the server that holds a key."""
        return self.client.pool_of(key) if isinstance(self.client, Client) else self.client.connection_pool


def open_connection(pool: redis_py.ConnectionPool) -> Any:
    """Return a connection like the pool's, with its timeouts, that takes none of the pool's few places."""
    return pool.connection_class(**pool.connection_kwargs)


def send(connection: Any, *commands: Command) -> list[Any]:
    """Send commands in one packet, and return their replies. After an error, the connection must be closed."""
    connection.send_packed_command(connection.pack_commands(commands))
    return [connection.read_response() for _ in commands]
