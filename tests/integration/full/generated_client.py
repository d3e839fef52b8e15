"""Calls every operation through the client that openapi-python-client has generated."""

import importlib
import io
import os
import pkgutil

import roost
from roost.models import (EarlierMessage, GroupChange, MessageEdit, NewBroadcast, NewMessage, NewMute, NewReaction,
                          NewSuspension, Recipients, Typing, UserChange)
from roost.types import File

client = roost.AuthenticatedClient(os.environ["API"], os.environ["TOKEN"])
packages = [importlib.import_module(f"roost.api.{tag}") for tag in "accounts files groups messages users".split()]
modules = {module.name: package.__name__ for package in packages for module in pkgutil.iter_modules(package.__path__)}
uncalled = set(modules)


def call(name, /, *args, statuses=(200, 204), **kwargs):
    uncalled.discard(name)
    operation = importlib.import_module(f"{modules[name]}.{name}")
    response = operation.sync_detailed(*args, client=client, **kwargs)
    assert response.status_code in statuses, (name, response)
    return response.parsed


def addresses(name, owner):
    return [item.address for item in call(name, owner).items]


for user in ["42", "43"]:
    assert call("put_user", user, body=UserChange(name="Ann")).address == f"user:{user}"
assert call("get_user", "42").name == "Ann"
call("allow_pair", "42", "user:43")
assert addresses("list_peers", "43") == ["user:42"]
call("forbid_pair", "42", "user:43")

file = call("upload_file", name="a.bin", body=File(io.BytesIO(b"content")))
assert call("download_file", "shop", file.id).payload.read() == b"content"
sent = call("broadcast", body=NewBroadcast(id="a/1", to=["user:42", "user:0"], file=file))
assert [result.status for result in sent.results] == ["accepted", "failed"]
assert call("get_message_status", "user:42", "a/1").status == "accepted"
other = NewMessage(id="a/1", to="user:42", text="Other")
assert call("send_message", body=other, statuses=[409]).code == "ALREADY_EXISTS"
call("delete_direct_message", "42", "shop", sent.results[0].seq)
call("delete_own_message", "user:42", "a/1")
assert call("delete_broadcast", "a/1", body=Recipients(["user:42"])).results[0].status == "deleted"
call("export_file", "42", file.id, statuses=[404])
call("delete_file", "shop", file.id)

change = GroupChange.from_dict({"add": ["shop", "user:42"], "roles": {"user:42": "admin"}})
assert call("put_group", "team", body=change).not_added == []
assert not call("get_group", "team").read_only
assert [member.role for member in call("list_members", "team").items] == ["member", "admin"]
assert addresses("list_user_groups", "42") == ["group:team"]
post = call("send_message", body=NewMessage(id="1", to="group:team", text="Hello"))
call("set_typing", body=Typing(to="group:team", is_typing=True))
call("edit_message", "group:team", "1", body=MessageEdit(text="Hi"))
call("react", body=NewReaction(to="group:team", message=EarlierMessage("shop", post.seq), emoji="👍"))
call("delete_message", "team", post.seq)
call("delete_reported_message", "shop", "group:team", post.seq)
for action, options in [("mute", {"body": NewMute(duration_ms=60_000)}), ("ban", {})]:
    call(f"{action}_user", "team", "user:42", **options)
    assert addresses(f"list_{action}s", "team") == ["user:42"]
    call(f"un{action}_user", "team", "user:42")
call("delete_group", "team")

call("sign_out_device", "42", 1)
call("sign_out_all_devices", "42")
assert call("list_devices", "42").items == []
assert "message" in [item.kind for item in call("export_user", "42").items]
call("erase_user", "42")

call("suspend_account", "user:43", body=NewSuspension(withdraw_messages=True))
assert call("get_account", "user:43").suspended
call("resume_account", "user:43")
call("delete_reported_file", "user:43", file.id)
call("sign_out_account", "user:43")
call("erase_account", "user:43")
assert not uncalled, uncalled
