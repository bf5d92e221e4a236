"""Socket timeouts in virtual time. The kernel measures them on the real clock, so they are intercepted."""

import socket
import weakref


class SocketTimeouts:
    """Record the timeouts of outgoing connections, and keep the sockets blocking so that none expires in real time.

    Attributes:
        connects: the timeout in force at each connection attempt.
        reads: the timeouts in force during blocking reads.
        silent_ports: a read from one of these ports waits out its timeout on the virtual clock, and then fails.
        unreachable_ports: the same for an attempt to connect, as when a firewall drops the packets.
    """

    def __init__(self, clock, monkeypatch):
        self.connects = []
        self.reads = set()
        self.silent_ports = set()
        self.unreachable_ports = set()
        self._clock = clock
        self._monkeypatch = monkeypatch
        self._timeouts = weakref.WeakKeyDictionary()
        self._ports = weakref.WeakKeyDictionary()
        self._intercept("settimeout", self._settimeout)
        self._intercept("gettimeout", self._gettimeout)
        self._intercept("connect", self._connect)
        self._intercept("recv", self._read)
        self._intercept("recv_into", self._read)

    def _intercept(self, name, replacement):
        original = getattr(socket.socket, name)
        self._monkeypatch.setattr(socket.socket, name, lambda sock, *args: replacement(original, sock, *args))

    def _settimeout(self, settimeout, sock, seconds):
        self._timeouts[sock] = seconds
        settimeout(sock, 0 if seconds == 0 else None)

    def _gettimeout(self, gettimeout, sock):
        return self._timeouts.get(sock, gettimeout(sock))

    def _connect(self, connect, sock, address):
        port = self._ports[sock] = address[1]
        self.connects.append(sock.gettimeout())
        if port in self.unreachable_ports:
            self._time_out(sock)
        connect(sock, address)

    def _read(self, read, sock, *args):
        if sock in self._ports and sock.gettimeout() != 0:
            self.reads.add(sock.gettimeout())
            if self._ports[sock] in self.silent_ports:
                self._time_out(sock)
        return read(sock, *args)

    def _time_out(self, sock):
        assert sock.gettimeout() is not None, "a socket without a timeout would block for ever"
        self._clock.sleep(sock.gettimeout())
        raise TimeoutError("timed out")
