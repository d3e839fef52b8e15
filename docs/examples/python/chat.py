"""A terminal chat with one person. Arguments: SERVER YOUR_NUMBER THEIR_NUMBER"""

import asyncio
import os
import sys
from pathlib import Path

from roost_sdk import Options, Roost, RoostError


def storage_key(file):
    """A real app keeps this key in the platform's key store instead."""
    if not file.exists():
        file.write_bytes(os.urandom(32))
    return file.read_bytes()


async def sign_up(roost, phone):
    request = await roost.request_pin(phone)
    print("Enter the PIN", flush=True)
    while True:
        try:
            return await roost.sign_up(request, await asyncio.to_thread(input), "python")
        except RoostError.Server as error:
            if error.code != "WRONG_PIN":
                raise
            print("Wrong PIN; try again", flush=True)


async def show(roost, chat):
    shown = {}
    async for messages in roost.observe(lambda: roost.get_messages(chat, 50)):
        for message in messages:
            status = message.status.name if message.status else ""
            line = f"{message.author}: {message.text} {status}"
            if shown.get(message.local_id) != line:
                print(line, flush=True)
            shown[message.local_id] = line


async def main(server, phone, chat):
    key = storage_key(Path(f"{phone}.key"))
    roost = await Roost.open(Options(path=f"{phone}.db", servers=[server], storage_key=key))
    account = await roost.account() or await sign_up(roost, phone)
    print(f"Signed in as {account.user}", flush=True)
    screen = asyncio.create_task(show(roost, chat))
    while line := await asyncio.to_thread(sys.stdin.readline):
        await roost.send(chat, line.rstrip("\n"))
    screen.cancel()
    await roost.pause()


asyncio.run(main(*sys.argv[1:]))
