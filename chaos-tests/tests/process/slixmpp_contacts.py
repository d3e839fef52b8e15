"""Two people whose apps use slixmpp: contact list, presence, typing, names, published keys.

usage: people.py ANN SERVER BOB SERVER [CA]

Their passwords are in the environment, as ANN and BOB.
"""

import asyncio
import os
import sys
from xml.etree import ElementTree

import slixmpp
from slixmpp.exceptions import IqError

PATIENCE = 30

# The topic in which clients with OMEMO (XEP-0384) say which devices they have.
KEYS = "eu.siacs.conversations.axolotl.devicelist"


class Person(slixmpp.ClientXMPP):
    def __init__(self, address, password, certificates):
        super().__init__(address, password)
        self.ca_certs = certificates
        for plugin in ("xep_0012", "xep_0054", "xep_0085", "xep_0163", "xep_0191", "xep_0199", "xep_0352"):
            self.register_plugin(plugin)

    async def enter(self, server):
        host, port = server.rsplit(":", 1)
        started = self.when("session_start")
        self.connect(host, int(port))
        await started
        await self.get_roster()
        self.plugin["xep_0163"].add_interest(KEYS)
        await self.plugin["xep_0115"].update_caps(broadcast=False)
        self.send_presence(pstatus="here")

    def when(self, event, peer=None):
        """The next event of this kind that comes from `peer`."""
        happened = asyncio.get_running_loop().create_future()

        def check(stanza):
            if not happened.done() and (peer is None or stanza["from"].bare == peer.boundjid.bare):
                happened.set_result(stanza)

        self.add_event_handler(event, check)
        return asyncio.wait_for(happened, PATIENCE)


async def main():
    ann_address, ann_server, bob_address, bob_server, *certificates = sys.argv[1:]
    certificates = certificates[0] if certificates else None
    ann = Person(ann_address, os.environ["ANN"], certificates)
    bob = Person(bob_address, os.environ["BOB"], certificates)
    await ann.enter(ann_server)
    await bob.enter(bob_server)

    card = bob.plugin["xep_0054"].make_vcard()
    card["FN"] = "Bob Example"
    await bob.plugin["xep_0054"].publish_vcard(card)

    # slixmpp accepts a request, and asks back.
    both_online = asyncio.gather(ann.when("got_online", bob), bob.when("got_online", ann))
    ann.send_presence_subscription(bob.boundjid.bare)
    presence, _ = await both_online
    assert presence["status"] == "here", presence
    for one, other in ((ann, bob), (bob, ann)):
        roster = await one.get_roster()
        items = {str(jid): item["subscription"] for jid, item in roster["roster"]["items"].items()}
        assert items == {other.boundjid.bare: "both"}, items

    card = await ann.plugin["xep_0054"].get_vcard(bob.boundjid.bare)
    assert card["vcard_temp"]["FN"] == "Bob Example", card

    writes = bob.when("chatstate_composing", ann)
    message = ann.make_message(bob.boundjid.bare, mtype="chat")
    message["chat_state"] = "composing"
    message.send()
    await writes

    # Nobody looks at Ann's phone, so it hears of Bob's lunch only when somebody does.
    ann.plugin["xep_0352"].send_inactive()
    lunch = asyncio.ensure_future(ann.when("changed_status", bob))
    bob.send_presence(pstatus="at lunch")
    await asyncio.sleep(1)
    assert not lunch.done()
    ann.plugin["xep_0352"].send_active()
    assert (await lunch)["status"] == "at lunch"

    # Bob sees Ann offline while she blocks him.
    hidden = asyncio.ensure_future(bob.when("got_offline", ann))
    await ann.plugin["xep_0191"].block(bob.boundjid.bare)
    await hidden
    shown = asyncio.ensure_future(bob.when("got_online", ann))
    await ann.plugin["xep_0191"].unblock(bob.boundjid.bare)
    assert (await shown)["status"] == "here"

    # Ann hears of Bob's new keys at once, and again when she comes back.
    told = asyncio.ensure_future(ann.when("pubsub_publish", bob))
    keys = ElementTree.fromstring("<list xmlns='eu.siacs.conversations.axolotl'><device id='7'/></list>")
    await bob.plugin["xep_0060"].publish(bob.boundjid.bare, KEYS, id="current", payload=keys)
    assert (await told)["pubsub_event"]["items"]["node"] == KEYS
    left = asyncio.ensure_future(ann.when("got_offline", bob))
    await bob.disconnect()
    await left
    await ann.disconnect()
    again = Person(ann_address, os.environ["ANN"], certificates)
    told = asyncio.ensure_future(again.when("pubsub_publish", bob))
    await again.enter(ann_server)
    assert (await told)["pubsub_event"]["items"]["item"]["id"] == "current"

    # The server notes a moment later when Bob was last seen.
    for _ in range(PATIENCE):
        try:
            seen = await again.plugin["xep_0012"].get_last_activity(bob.boundjid.bare)
            break
        except IqError:
            await asyncio.sleep(1)
    assert 0 <= seen["last_activity"]["seconds"] <= 2 * PATIENCE, seen
    await again.disconnect()


asyncio.run(main())
