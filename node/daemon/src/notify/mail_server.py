"""Mail servers for the tests: prints the ports for STARTTLS, TLS and no encryption, then one line for each mail."""

import asyncio
import email
import email.policy
import json
import ssl
import sys

from aiosmtpd.smtp import SMTP, AuthResult


class Handler:
    async def handle_RCPT(self, server, session, envelope, address, options):
        if address.startswith("gone"):
            return "550 5.1.1 user unknown"
        envelope.rcpt_tos.append(address)
        return "250 OK"

    async def handle_DATA(self, server, session, envelope):
        mail = email.message_from_bytes(envelope.content, policy=email.policy.default)
        seen = {"to": envelope.rcpt_tos, "headers": dict(mail), "body": mail.get_content(), "login": bool(session.authenticated)}
        print(json.dumps(seen), flush=True)
        return "250 OK"


def authenticate(server, session, envelope, mechanism, data):
    return AuthResult(success=data.password == b"hunter2", handled=False)


async def main():
    loop = asyncio.get_running_loop()
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(sys.argv[1])

    async def listen(wrapper, **options):
        def protocol():
            return SMTP(Handler(), hostname="mail.test", authenticator=authenticate, **options)

        server = await loop.create_server(protocol, "127.0.0.1", 0, ssl=wrapper)
        return server.sockets[0].getsockname()[1]

    ports = [await listen(None, tls_context=tls), await listen(tls, auth_require_tls=False), await listen(None)]
    print(json.dumps(ports), flush=True)
    await loop.run_in_executor(None, sys.stdin.read)


asyncio.run(main())
