import hmac, json, os, time, wsgiref.simple_server
def bot(call, answer):
    sent, body = call["HTTP_ROOST_TIMESTAMP"], call["wsgi.input"].read(int(call["CONTENT_LENGTH"]))
    signature = hmac.new(os.environb[b"SECRET"], f"{sent}.".encode() + body, "sha256").hexdigest()
    if not hmac.compare_digest(call["HTTP_ROOST_SIGNATURE"], "sha256=" + signature) or time.time() - int(sent) > 300:
        raise PermissionError("this is no fresh call of Roost")
    texts = [message for message in json.loads(body)["messages"] if message["kind"] == "text"]
    answer("200 OK", [("Content-Type", "application/json")])
    return [json.dumps({"replies": [{"message": it["id"], "text": "You said: " + it["text"]} for it in texts]}).encode()]
wsgiref.simple_server.make_server("127.0.0.1", int(os.getenv("PORT", 8000)), bot).serve_forever()
