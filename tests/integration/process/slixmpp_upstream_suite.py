"""Runs the integration tests from slixmpp's source distribution.

Usage: slixmpp_upstream_suite.py DIRECTORY SERVER1 SERVER2 [CA_FILE]

DIRECTORY contains the tests. They read two accounts, which must be each other's contacts, from the
environment: CI_ACCOUNT1, CI_ACCOUNT1_PASSWORD, CI_ACCOUNT2 and CI_ACCOUNT2_PASSWORD. The first
account connects to SERVER1, and the second to SERVER2.
"""

import asyncio
import importlib
import os
import pathlib
import sys
import unittest

from slixmpp import ClientXMPP
from slixmpp.test.integration import SlixIntegration

SKIPPED = {
    "test_blocking": "blocks users on other domains, but Roost does not federate",
    "test_chatmarkers": "sends a marker for a message that does not exist",
    "test_component": "components use the gRPC API",
    "test_httpupload": "not enabled: requires aiohttp, which the test setup does not install",
    "test_mam": "the server does not archive messages",
    "test_moderate": "not enabled: requires CI_MUC_SERVER, which the test setup does not set",
    "test_muc": "changes a nickname, but nicknames in groups are always phone numbers",
    "test_selfping": "chooses its own nicknames, but nicknames in groups are always phone numbers",
    "test_sos": "requires a status page",
    "test_tls_check": "connects to fixed ports",
    "test_vcard": "stores a job title, but profiles have only a name and an avatar",
}

directory, *servers = sys.argv[1:4]
ca_file = sys.argv[4] if len(sys.argv) > 4 else None
first_account = os.environ["CI_ACCOUNT1"]
original_connect = ClientXMPP.connect


def connect_to_node(client, **_):
    client.ca_certs = ca_file
    host, port = servers[client.boundjid.bare != first_account].rsplit(":", 1)
    return original_connect(client, host, int(port))


async def connect_and_send_presence(test):
    """Sends initial presence, which the tests omit but Roost requires before it delivers."""
    for client in test.clients:
        client.connect()
    await asyncio.gather(*(client.wait_until("session_start") for client in test.clients))
    for client in test.clients:
        client.send_presence()
        await client.get_roster()


async def acknowledge_and_disconnect(test):
    """Acknowledges received messages, so that they are not redelivered in the next test."""
    for client in test.clients:
        if client.is_connected():
            await client.get_roster()
        client.abort()


ClientXMPP.connect = connect_to_node
SlixIntegration.connect_clients = connect_and_send_presence
SlixIntegration._destroy = acknowledge_and_disconnect

sys.path.insert(0, directory)
names = sorted(path.stem for path in pathlib.Path(directory).glob("test_*.py"))
missing = SKIPPED.keys() - set(names)
assert not missing, f"these skipped tests no longer exist: {missing}"
loader = unittest.defaultTestLoader
tests = [
    loader.loadTestsFromModule(importlib.import_module(name))
    for name in names
    if name not in SKIPPED
]
result = unittest.TextTestRunner(verbosity=2).run(unittest.TestSuite(tests))
sys.exit(not result.wasSuccessful())
