"""The backend API guide's first steps, with the client that OpenAPI Generator writes."""

import os

import openapi_client as roost

configuration = roost.Configuration(host=os.environ["API"], access_token=os.environ["TOKEN"])
client = roost.ApiClient(configuration)
users, messages, groups = roost.UsersApi(client), roost.MessagesApi(client), roost.GroupsApi(client)

print(users.put_user("42", roost.UserChange(name="Ann")).address)
messages.send_message(roost.NewMessage(id="order-17", to="user:42", text="Your order is on its way"))
print(messages.get_message_status("user:42", "order-17").status.value)
groups.put_group("team", roost.GroupChange(name="Team", add=["user:42"]))
print(*[member.address for member in groups.list_members("team").items])
try:
    users.get_user("nobody")
except roost.ApiException as error:
    print(error.status, error.data.code)
