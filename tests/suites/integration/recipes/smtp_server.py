"""An SMTP server for `email.rs`. Prints its port, and appends each message to the file `received` in its directory.

It refuses every message while the file `down` exists, and one whose subject is in the file `refused`. Its replies
to the recipients `unknown` and `garbled` quote their address. It requires a login with the password `secret`.
"""

import asyncio
import logging
import warnings
from email import message_from_bytes
from pathlib import Path

from aiosmtpd.smtp import SMTP, AuthResult


class Handler:
    async def handle_RCPT(self, _server, _session, envelope, address, _options):
        if address.startswith("unknown@"):
            return f"550 5.1.1 <{address}>: Recipient address rejected"
        if address.startswith("garbled@"):
            return f"No such user: {address}"
        envelope.rcpt_tos.append(address)
        return "250 OK"

    async def handle_DATA(self, _server, _session, envelope):
        if Path("down").exists():
            return "451 4.3.0 Try again later"
        if Path("refused").exists() and message_from_bytes(envelope.content)["Subject"] == Path("refused").read_text():
            return "554 5.7.1 Message refused"
        with open("received", "ab") as file:
            file.write(envelope.content)
        return "250 OK"


def authenticate(_server, _session, _envelope, _mechanism, login):
    return AuthResult(success=login.password == b"secret", handled=False)


def connect():
    return SMTP(Handler(), hostname="test", authenticator=authenticate, auth_required=True, auth_require_tls=False)


async def main():
    warnings.simplefilter("ignore")
    logging.disable(logging.WARNING)
    server = await asyncio.get_running_loop().create_server(connect, "127.0.0.1", 0)
    print(server.sockets[0].getsockname()[1], flush=True)
    await server.serve_forever()


asyncio.run(main())
