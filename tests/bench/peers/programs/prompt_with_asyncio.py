"""Prompts a server for each image, as a careful script does: it retries, and keeps a journal.

Usage: prompt_with_asyncio.py URL DIRECTORY OUTPUT_DIRECTORY
"""

import asyncio
import base64
import json
import random
import sys
from pathlib import Path

import aiohttp

REQUESTS = 64
ATTEMPTS = 100


async def ask(session, url, path):
    image = {"url": "data:image/png;base64," + base64.b64encode(path.read_bytes()).decode()}
    content = [{"type": "image_url", "image_url": image}, {"type": "text", "text": "Which?"}]
    body = {"model": "vlm", "messages": [{"role": "user", "content": content}]}
    for attempt in range(ATTEMPTS):
        pause = min(2**attempt, 8)
        try:
            async with session.post(f"{url}/chat/completions", json=body) as response:
                reply = await response.json()
                if response.status == 200:
                    [choice] = reply["choices"]
                    if choice["finish_reason"] != "stop":
                        return {"error": choice["finish_reason"]}
                    return {"text": choice["message"]["content"]}
                if response.status < 500 and response.status != 429:
                    return {"error": reply["error"]["message"]}
                pause = float(response.headers.get("Retry-After", pause))
        except (aiohttp.ClientError, TimeoutError):
            pass
        await asyncio.sleep(pause + random.random())
    raise RuntimeError("the server keeps failing")


async def work(session, url, paths, journal):
    for path in paths:
        row = {"file": path.name, **await ask(session, url, path)}
        print(json.dumps(row), file=journal, flush=True)


async def main(url, directory, journal):
    journal.seek(0)
    done = {json.loads(line)["file"] for line in journal}
    paths = (path for path in sorted(directory.iterdir()) if path.name not in done)
    async with aiohttp.ClientSession() as session:
        await asyncio.gather(*(work(session, url, paths, journal) for _ in range(REQUESTS)))


if __name__ == "__main__":
    url, directory, output = sys.argv[1], Path(sys.argv[2]), Path(sys.argv[3])
    output.mkdir(exist_ok=True)
    with (output / "rows.jsonl").open("a+") as journal:
        asyncio.run(main(url, directory, journal))
