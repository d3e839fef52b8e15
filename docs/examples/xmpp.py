#!/usr/bin/env python3
r"""Sends or receives messages over XMPP with slixmpp, a generic XMPP library.

    pip install slixmpp
    roost device password --as +4915100000003 --device desktop      # prints the password

Start the cluster with `--tls`. Run each command in its own terminal, with that user's password:

    export PASSWORD=...
    python docs/examples/xmpp.py --ca .roost/tls.crt --address +4915100000003@localhost \
        --to +4915100000004@localhost "Good morning"
    python docs/examples/xmpp.py --ca .roost/tls.crt --address +4915100000004@localhost --count 1

When sending, it prints one line when a message is fsynced on a majority of replicas (one tick) and
another when it is delivered (two ticks). When receiving, it prints each message and exits after
`--count` messages.
"""

import argparse
import asyncio
import json
import os
import sys

import slixmpp


def parse_args():
    parser = argparse.ArgumentParser(description="Send or receive messages over XMPP.")
    parser.add_argument("--address", required=True, help="PHONE@DOMAIN")
    parser.add_argument("--server", default="127.0.0.1:7801", help="HOST:PORT")
    parser.add_argument("--ca", help="CA file used to verify the server's certificate")
    parser.add_argument("--to", help="the recipient's address")
    parser.add_argument("--count", type=int, default=1, help="number of messages to receive")
    parser.add_argument("--timeout", type=float, default=30)
    parser.add_argument("message", nargs="*")
    options = parser.parse_args()
    if "PASSWORD" not in os.environ:
        parser.error("set the environment variable PASSWORD")
    return options


class Client(slixmpp.ClientXMPP):
    def __init__(self, options):
        super().__init__(options.address, os.environ["PASSWORD"])
        self.options = options
        self.done = asyncio.get_event_loop().create_future()
        self.ca_certs = options.ca
        # Request a server ack and a delivery receipt for every message.
        self.register_plugin("xep_0198", {"window": 1})
        self.register_plugin("xep_0184", {"auto_request": True})
        self.register_plugin("xep_0199")
        self.register_plugin("xep_0203")
        self.pending = {}
        self.add_event_handler("session_start", self.handle_session_start)
        self.add_event_handler("failed_all_auth", lambda _: self.fail("wrong address or password"))
        self.add_event_handler("stanza_acked", self.handle_accepted)
        self.add_event_handler("receipt_received", self.handle_delivered)
        self.add_event_handler(
            "disconnected", lambda reason: self.fail(f"connection lost: {reason}")
        )
        self.add_event_handler(
            "message_error", lambda error: self.fail(error["error"]["condition"])
        )
        if not options.to:
            self.add_event_handler("message", self.handle_received)

    async def handle_session_start(self, _):
        self.send_presence()
        for text in self.options.message:
            message = self.make_message(self.options.to, text, mtype="chat")
            self.pending[message["id"]] = text
            message.send()

    def handle_accepted(self, stanza):
        if stanza["id"] in self.pending:
            print(json.dumps({"accepted": stanza["id"]}), flush=True)

    def handle_delivered(self, receipt):
        if self.pending.pop(receipt["receipt"], None) is None:
            return
        print(json.dumps({"delivered": receipt["receipt"]}), flush=True)
        if not self.pending:
            self.finish()

    def handle_received(self, message):
        if not message["body"]:
            return
        entry = {"from": message["from"].bare, "id": message["id"], "body": message["body"]}
        if message["delay"]["stamp"]:
            entry["sent"] = message["delay"]["stamp"].isoformat()
        print(json.dumps(entry), flush=True)
        self.options.count -= 1
        if self.options.count == 0:
            self.finish()

    def finish(self):
        if not self.done.done():
            self.done.set_result(None)

    def fail(self, reason):
        if not self.done.done():
            self.done.set_exception(RuntimeError(reason))


async def main():
    options = parse_args()
    client = Client(options)
    host, port = options.server.rsplit(":", 1)
    client.connect(host, int(port))
    try:
        await asyncio.wait_for(client.done, options.timeout)
    finally:
        await client.disconnect()


if __name__ == "__main__":
    try:
        asyncio.run(main())
    except (RuntimeError, asyncio.TimeoutError) as error:
        sys.exit(f"xmpp.py: {str(error) or 'timed out'}")
