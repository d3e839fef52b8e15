import hmac, json, os, time, wsgiref.simple_server
def bot(env, respond):
    sent, body = env["HTTP_ROOST_TIMESTAMP"], env["wsgi.input"].read(int(env["CONTENT_LENGTH"]))
    signature = hmac.new(os.environb[b"SECRET"], f"{sent}.".encode() + body, "sha256").hexdigest()
    if not hmac.compare_digest(env["HTTP_ROOST_SIGNATURE"], "sha256=" + signature) or time.time() - int(sent) > 300:
        raise PermissionError("invalid signature or expired timestamp")
    texts = [message for message in json.loads(body)["messages"] if message["kind"] == "text"]
    respond("200 OK", [("Content-Type", "application/json")])
    return [json.dumps({"replies": [{"message": msg["id"], "text": "You said: " + msg["text"]} for msg in texts]}).encode()]
wsgiref.simple_server.make_server("127.0.0.1", int(os.getenv("PORT", 8000)), bot).serve_forever()
