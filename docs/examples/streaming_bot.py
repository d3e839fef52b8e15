"""A bot that streams its answer by editing its reply. See docs/build/backend-api.md."""

import hmac
import json
import os
import threading
import time
import urllib.parse
import urllib.request
import wsgiref.simple_server

API = os.getenv("API", "http://127.0.0.1:7701/api/v1")
EDIT_INTERVAL_S = 0.25


def generate(question):
    """Yields the answer word by word. Replace this with your language model."""
    for word in f"You asked: {question} Let me think about that, one word at a time.".split():
        time.sleep(0.1)
        yield word + " "


def api(method, path, body):
    """Calls the API. Every call is safe to retry."""
    headers = {"authorization": f"Bearer {os.environ['TOKEN']}"}
    request = urllib.request.Request(f"{API}/{path}", json.dumps(body).encode(), headers, method=method)
    for attempt in range(8):
        try:
            return urllib.request.urlopen(request, timeout=30).close()
        except OSError as error:
            if attempt == 7 or getattr(error, "code", 503) not in (429, 500, 503):
                raise
            time.sleep(0.1 * 2**attempt)


def answer(message):
    to, question = message["chat"], {"from": message["from"], "seq": message["seq"]}
    api("POST", "reactions", {"to": to, "message": question, "emoji": "👀"})
    api("POST", "typing", {"to": to, "is_typing": True})
    # If the webhook gets the question twice, this id keeps the bot from replying twice.
    id = f"answer-{message['id']}"
    api("POST", "messages", {"id": id, "to": to, "text": "…", "reply_to": question})
    path = f"messages/{urllib.parse.quote(to, safe='')}/{id}"
    text, edited_at = "", 0
    for word in generate(message["text"]):
        text += word
        if time.monotonic() - edited_at >= EDIT_INTERVAL_S:
            api("PATCH", path, {"text": text + "…"})
            edited_at = time.monotonic()
    api("PATCH", path, {"text": text.strip()})
    api("POST", "typing", {"to": to, "is_typing": False})


def webhook(env, respond):
    sent, body = env["HTTP_ROOST_TIMESTAMP"], env["wsgi.input"].read(int(env["CONTENT_LENGTH"]))
    signature = "sha256=" + hmac.new(os.environb[b"SECRET"], f"{sent}.".encode() + body, "sha256").hexdigest()
    if not hmac.compare_digest(env["HTTP_ROOST_SIGNATURE"], signature) or time.time() - int(sent) > 300:
        raise PermissionError("invalid signature or expired timestamp")
    for message in json.loads(body)["messages"]:
        # Two bots in one group must not answer each other.
        if message["kind"] == "text" and message["from"].startswith(("user:", "+")):
            # A real bot would store the question first, because a 2xx response acknowledges it.
            threading.Thread(target=answer, args=[message]).start()
    respond("204 No Content", [])
    return []


wsgiref.simple_server.make_server("127.0.0.1", int(os.getenv("PORT", 8000)), webhook).serve_forever()
