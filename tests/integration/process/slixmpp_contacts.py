"""Tests rosters, presence, typing notifications, vCards and key publishing with two slixmpp users.

Usage: slixmpp_contacts.py ANN_ADDRESS ANN_SERVER BOB_ADDRESS BOB_SERVER [CA_FILE]

The passwords are read from the environment variables ANN and BOB.
"""

import asyncio
import os
import sys
from xml.etree import ElementTree

import slixmpp
from slixmpp.exceptions import IqError

TIMEOUT_SECONDS = 30

# The pubsub node where OMEMO clients (XEP-0384) publish their device lists.
DEVICE_LIST_NODE = "eu.siacs.conversations.axolotl.devicelist"


class Client(slixmpp.ClientXMPP):
    def __init__(self, address, password, ca_file):
        super().__init__(address, password)
        self.ca_certs = ca_file
        for plugin in (
            "xep_0012",
            "xep_0054",
            "xep_0085",
            "xep_0163",
            "xep_0191",
            "xep_0199",
            "xep_0352",
        ):
            self.register_plugin(plugin)

    async def log_in(self, server):
        host, port = server.rsplit(":", 1)
        started = self.next_event("session_start")
        self.connect(host, int(port))
        await started
        await self.get_roster()
        self.plugin["xep_0163"].add_interest(DEVICE_LIST_NODE)
        await self.plugin["xep_0115"].update_caps(broadcast=False)
        self.send_presence(pstatus="here")

    def next_event(self, event, peer=None):
        """Returns an awaitable for the next `event`, optionally only from `peer`."""
        future = asyncio.get_running_loop().create_future()

        def handle(stanza):
            if not future.done() and (peer is None or stanza["from"].bare == peer.boundjid.bare):
                future.set_result(stanza)

        self.add_event_handler(event, handle)
        return asyncio.wait_for(future, TIMEOUT_SECONDS)


async def main():
    ann_address, ann_server, bob_address, bob_server, *optional_args = sys.argv[1:]
    ca_file = optional_args[0] if optional_args else None
    ann = Client(ann_address, os.environ["ANN"], ca_file)
    bob = Client(bob_address, os.environ["BOB"], ca_file)
    await ann.log_in(ann_server)
    await bob.log_in(bob_server)

    vcard = bob.plugin["xep_0054"].make_vcard()
    vcard["FN"] = "Bob Example"
    await bob.plugin["xep_0054"].publish_vcard(vcard)

    # slixmpp automatically approves a subscription request and sends one in return.
    both_online = asyncio.gather(
        ann.next_event("got_online", bob), bob.next_event("got_online", ann)
    )
    ann.send_presence_subscription(bob.boundjid.bare)
    presence, _ = await both_online
    assert presence["status"] == "here", presence
    for client, other in ((ann, bob), (bob, ann)):
        roster = await client.get_roster()
        items = {str(jid): item["subscription"] for jid, item in roster["roster"]["items"].items()}
        assert items == {other.boundjid.bare: "both"}, items

    vcard = await ann.plugin["xep_0054"].get_vcard(bob.boundjid.bare)
    assert vcard["vcard_temp"]["FN"] == "Bob Example", vcard

    composing = bob.next_event("chatstate_composing", ann)
    message = ann.make_message(bob.boundjid.bare, mtype="chat")
    message["chat_state"] = "composing"
    message.send()
    await composing

    # While Ann's client is inactive, Bob's status change is held back until it is active again.
    ann.plugin["xep_0352"].send_inactive()
    status_change = asyncio.ensure_future(ann.next_event("changed_status", bob))
    bob.send_presence(pstatus="at lunch")
    await asyncio.sleep(1)
    assert not status_change.done()
    ann.plugin["xep_0352"].send_active()
    assert (await status_change)["status"] == "at lunch"

    # Bob sees Ann offline while she blocks him.
    ann_offline = asyncio.ensure_future(bob.next_event("got_offline", ann))
    await ann.plugin["xep_0191"].block(bob.boundjid.bare)
    await ann_offline
    ann_online = asyncio.ensure_future(bob.next_event("got_online", ann))
    await ann.plugin["xep_0191"].unblock(bob.boundjid.bare)
    assert (await ann_online)["status"] == "here"

    # Ann is notified of Bob's new device list immediately, and again when she reconnects.
    notification = asyncio.ensure_future(ann.next_event("pubsub_publish", bob))
    device_list = ElementTree.fromstring(
        "<list xmlns='eu.siacs.conversations.axolotl'><device id='7'/></list>"
    )
    await bob.plugin["xep_0060"].publish(
        bob.boundjid.bare, DEVICE_LIST_NODE, id="current", payload=device_list
    )
    assert (await notification)["pubsub_event"]["items"]["node"] == DEVICE_LIST_NODE
    bob_offline = asyncio.ensure_future(ann.next_event("got_offline", bob))
    await bob.disconnect()
    await bob_offline
    await ann.disconnect()
    reconnected = Client(ann_address, os.environ["ANN"], ca_file)
    notification = asyncio.ensure_future(reconnected.next_event("pubsub_publish", bob))
    await reconnected.log_in(ann_server)
    assert (await notification)["pubsub_event"]["items"]["item"]["id"] == "current"

    # The server records Bob's last-seen time after a short delay.
    for _ in range(TIMEOUT_SECONDS):
        try:
            response = await reconnected.plugin["xep_0012"].get_last_activity(bob.boundjid.bare)
            break
        except IqError:
            await asyncio.sleep(1)
    assert 0 <= response["last_activity"]["seconds"] <= 2 * TIMEOUT_SECONDS, response
    await reconnected.disconnect()


asyncio.run(main())
