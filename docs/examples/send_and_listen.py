"""A Roost client in Python: sends messages, receives the own queue, survives reconnects.

Generate the stubs from the project's directory (pip install grpcio grpcio-tools):

    mkdir -p target/python
    python -m grpc_tools.protoc -I proto/api --python_out=target/python --grpc_python_out=target/python \
        proto/api/roost/v1/messaging.proto

An account and a device come from `roost register`, which writes the credentials file that this program reads:

    export PYTHONPATH=target/python
    python docs/examples/send_and_listen.py --credentials ~/.config/roost/+4915100000001/phone.json \
        --to +4915100000002 "Good morning" "How are you?"
    python docs/examples/send_and_listen.py --credentials ~/.config/roost/+4915100000002/phone.json --count 2

A server `https://HOST:PORT` is encrypted. Its certificate must come from an authority that gRPC knows, or from `--ca FILE`;
for `roost dev --tls` that is `--ca .roost/tls.crt`.

It prints one JSON object per line: {"accepted": ID, "seq": N}, {"rejected": ID, "code": CODE}, {"seq": N, "id": ID,
"from": USER, "body": TEXT}, {"skipped": [FIRST, LAST]}. A message that another device of the user has sent has "to"
instead of "from", and does not count. Exit codes: 0 done, 1 rejected for good, 4 time ran out.

It leaves out two things. It sends a message only when the one before is answered; docs/PROTOCOL.md says how to send
many at once. And it keeps unanswered messages and the cursor in memory: a program that must lose nothing when it dies
itself writes them to disk.
"""

import argparse
import base64
import json
import os
import queue
import secrets
import sys
import time
import uuid
from collections import deque

import grpc

from roost.v1 import messaging_pb2 as v1
from roost.v1 import messaging_pb2_grpc

# Without these a client waits for ever for a server that has lost its power or its network.
KEEP_ALIVE = [
    ("grpc.keepalive_time_ms", 10_000),
    ("grpc.keepalive_timeout_ms", 5_000),
    ("grpc.http2.max_pings_without_data", 0),
]


class Client:
    """What outlives a session. All of it is kept here, because a session may break at any line."""

    def __init__(self, credentials, tls, messages, count):
        self.credentials = credentials
        self.tls = tls  # None: without encryption
        self.unanswered = deque(messages)
        self.any_rejected = False
        self.count = count
        self.received = 0
        self.cursor = None  # everything up to here has been printed
        self.first_epoch = None  # of the first session; tells two clients of one device apart
        self.new_chain()

    def is_done(self):
        return not self.unanswered and self.received >= self.count

    def session(self, server, timeout):
        """Runs one session. Returns the goodbye, if there is one; raises grpc.RpcError when the connection breaks."""
        frames = queue.SimpleQueue()
        frames.put(v1.ClientFrame(hello=self.hello()))
        with self.channel(server) as channel:
            stub = messaging_pb2_grpc.MessagingStub(channel)
            try:
                for frame in stub.Session(iter(frames.get, None), timeout=timeout):
                    kind = frame.WhichOneof("frame")
                    if kind == "welcome":
                        self.welcome(frame.welcome)
                        # The server hands out the queue once it has heard that the client is still there.
                        frames.put(v1.ClientFrame(ping=v1.Ping()))
                    elif kind == "send":
                        if frame.send.error.retryable:
                            return self.retry(frame.send.error)
                        self.answer(frame.send)
                    elif kind == "entries":
                        self.entries(frame.entries)
                        # Only now: what is acknowledged is deleted.
                        frames.put(v1.ClientFrame(ack=v1.Ack(cursor=self.cursor)))
                    elif kind == "goodbye":
                        return frame.goodbye
                    if kind in ("welcome", "send") and self.unanswered:
                        frames.put(v1.ClientFrame(send=self.next_send()))
                    if self.is_done():
                        # Ends this side of the stream. The server answers what it was sent, and then ends its side.
                        frames.put(None)
            finally:
                frames.put(None)

    def channel(self, server):
        """Never falls back to a connection without TLS: the first frame holds the device's key."""
        if self.tls:
            return grpc.secure_channel(server, self.tls, KEEP_ALIVE)
        return grpc.insecure_channel(server, KEEP_ALIVE)

    def hello(self):
        user, device, key = (self.credentials[name] for name in ("user", "device", "key"))
        hello = v1.Hello(user=user, device=device, key=base64.b64decode(key), client="send_and_listen.py")
        if self.count:
            # The cursor is also an acknowledgement: the last one may not have arrived.
            attach = v1.Attach(cursor=self.cursor, client=self.first_epoch, window_entries=256, on_first_frame=True)
            hello.attach.CopyFrom(attach)
        return hello

    def welcome(self, welcome):
        self.cursor = welcome.cursor
        self.first_epoch = self.first_epoch or welcome.epoch
        self.server_ahead_ms = welcome.server_time_ms - now_ms()

    def next_send(self):
        """The first unanswered message. Its id never changes, and its time never rises, however often it is sent."""
        send = self.unanswered[0]
        send.producer_id, send.position = self.chain, self.position
        server_ms = now_ms() + self.server_ahead_ms
        send.sent_at_ms = min(send.sent_at_ms or server_ms, server_ms)
        return send

    def answer(self, answer):
        """The answer is final, also when it is a rejection."""
        self.unanswered.popleft()
        self.position += 1
        if answer.HasField("error"):
            self.any_rejected = True
            show(rejected=answer.id, code=v1.Code.Name(answer.error.code))
        else:
            show(accepted=answer.id, seq=answer.message_ref.seq)

    def retry(self, error):
        """The message is sent again in the next session, whose greeting also tells the right time."""
        if error.code in (v1.UNKNOWN_PRODUCER, v1.POSITION_GAP):
            self.new_chain()
        return v1.Goodbye(error=error)

    def new_chain(self):
        """Numbers the messages from 1 again. That is always safe, because the id is what makes a message one."""
        self.chain, self.position = secrets.randbits(63) + 1, 1

    def entries(self, entries):
        """Prints what is new. After a reconnect entries may come again; the cursor tells."""
        last = self.cursor.seq if self.cursor.incarnation == entries.incarnation else 0
        for entry in entries.entries:
            if entry.seq > last:
                envelope, last = entry.envelope, entry.seq
                body = envelope.body.decode(errors="replace")
                if envelope.kind == v1.KIND_NOTICE:
                    continue  # news about the account
                if envelope.to:
                    # Another device of this user has sent it.
                    show(seq=entry.seq, id=envelope.id, to=envelope.to, body=body)
                    continue
                # `from` is a word of Python's own.
                sender = {"from": getattr(envelope, "from")}
                if envelope.group:
                    sender["group"] = envelope.group
                show(seq=entry.seq, id=envelope.id, **sender, body=body)
                self.received += 1
        for skipped in entries.skipped:
            show(skipped=[skipped.first, skipped.last])
            last = max(last, skipped.last)
        self.cursor = v1.Cursor(incarnation=entries.incarnation, seq=last)


def run(client, servers, timeout):
    """Makes one session after the other, each at the next server, until everything is done. Returns the exit code."""
    deadline_ms = now_ms() + timeout * 1000
    while not client.is_done():
        left_ms = deadline_ms - now_ms()
        if left_ms <= 0:
            return 4
        server, pause_ms = servers[0], 200
        servers.rotate(-1)
        try:
            goodbye = client.session(server, left_ms / 1000)
        except grpc.RpcError as error:
            goodbye = None
            print(f"{server}: {error.code().name}: {error.details()}", file=sys.stderr)
        if goodbye:
            error = goodbye.error
            print(f"{server}: {v1.Code.Name(error.code)}: {error.message}", file=sys.stderr)
            if not error.retryable:
                return 1
            servers.extendleft(other for other in goodbye.servers if other not in servers)
            pause_ms = max(pause_ms, goodbye.after_ms, error.retry_after_ms)
        if not client.is_done():
            time.sleep(pause_ms / 1000)
    return 1 if client.any_rejected else 0


def now_ms():
    """A clock that also counts the time that the machine sleeps, unlike time.monotonic()."""
    return time.clock_gettime_ns(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)) // 1_000_000


def show(**line):
    print(json.dumps(line), flush=True)


def arguments():
    parser = argparse.ArgumentParser(description="Sends to one Roost user and receives the own queue.")
    servers = os.environ.get("ROOST_SERVER", "127.0.0.1:7401,127.0.0.1:7402,127.0.0.1:7403")
    parser.add_argument("--server", default=servers, help="[https://]host:port, several separated by commas")
    parser.add_argument("--ca", help="trust only the certificates in this PEM file; implies https://")
    parser.add_argument("--credentials", required=True, help="the file that `roost register` wrote")
    parser.add_argument("--to", help="the recipient of TEXT")
    parser.add_argument("--id", help="the message's id; several messages get ID-1, ID-2, ...")
    parser.add_argument("--count", type=int, default=0, help="receive so many messages")
    parser.add_argument("--timeout", type=float, default=30.0, help="seconds, for the whole run")
    parser.add_argument("text", nargs="*")
    args = parser.parse_args()
    servers = [server.strip().rstrip("/") for server in args.server.split(",")]
    args.tls = bool(args.ca) or any(server.startswith("https://") for server in servers)
    if args.tls and any(server.startswith("http://") for server in servers):
        parser.error("either all servers are encrypted or none")
    # A goodbye names other servers in this form, too.
    args.server = [server.split("://")[-1] for server in servers]
    if args.text and not args.to:
        parser.error("say --to whom")
    return args


def trust(args):
    """What the server's certificate is checked with."""
    if not args.tls:
        return None
    if not args.ca:
        return grpc.ssl_channel_credentials()
    with open(args.ca, "rb") as file:
        return grpc.ssl_channel_credentials(file.read())


def messages(args):
    message_id = args.id or str(uuid.uuid4())
    for number, text in enumerate(args.text, 1):
        own_id = message_id if len(args.text) == 1 else f"{message_id}-{number}"
        yield v1.Send(id=own_id, to=args.to, kind=v1.KIND_TEXT, body=text.encode())


def main():
    args = arguments()
    with open(args.credentials, encoding="utf-8") as file:
        credentials = json.load(file)
    client = Client(credentials, trust(args), messages(args), args.count)
    return run(client, deque(args.server), args.timeout)


if __name__ == "__main__":
    sys.exit(main())
