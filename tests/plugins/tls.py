"""Handles the TLS socket that Python leaks when a peer disconnects before the handshake.

Its ResourceWarning would fail whichever test is running when the socket is garbage-collected.
"""

import ssl


class Secured(ssl.SSLSocket):
    def __del__(self):
        if getattr(self, "_sslobj", None) is None:
            self.close()
        super().__del__()


ssl.SSLContext.sslsocket_class = Secured
