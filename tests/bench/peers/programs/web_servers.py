"""Web servers on loopback addresses. The first name in a path says what a request gets.

Usage: web_servers.py IMAGES PORT ADDRESS... It prints a line once it listens.
"""

import asyncio
import contextlib
import resource
import sys
from pathlib import Path

LATENCY_SECONDS = 0.2


async def serve(images, port, addresses):
    files = {path.name: path.read_bytes() for path in images.iterdir()}

    async def respond(reader, writer):
        with contextlib.closing(writer), contextlib.suppress(EOFError, ConnectionError):
            while True:
                head = await reader.readuntil(b"\r\n\r\n")
                _, fate, name = head.split()[1].decode().split("/")
                if fate == "silent":
                    continue
                await asyncio.sleep(LATENCY_SECONDS)
                status = b"200 OK" if fate == "live" else b"404 Not Found"
                body = files[name] if fate == "live" else b""
                writer.write(
                    b"HTTP/1.1 %s\r\nContent-Length: %d\r\n\r\n%s" % (status, len(body), body)
                )

    server = await asyncio.start_server(respond, addresses, port)
    print("listening", flush=True)
    await server.serve_forever()


if __name__ == "__main__":
    _, descriptors = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (descriptors, descriptors))
    asyncio.run(serve(Path(sys.argv[1]), int(sys.argv[2]), sys.argv[3:]))
