// A Roost client in JavaScript: sends one message and prints its ticks, or receives messages and acknowledges them.
//
//     npm install --prefix target/javascript @grpc/grpc-js @grpc/proto-loader
//     export ROOST_MODULES=target/javascript
//     node docs/examples/send_and_listen.mjs --credentials ~/.config/roost/+4915100000001/phone.json \
//         --to +4915100000002 "Good morning"
//     node docs/examples/send_and_listen.mjs --credentials ~/.config/roost/+4915100000002/phone.json --count 1
//
// `roost register` writes the credentials file. The schema is read from this checkout, so there is no code to generate. A
// server `https://HOST:PORT` is encrypted; `--ca FILE` names the certificates to trust, for example `--ca .roost/tls.crt` for
// `roost dev --tls`.
//
// It prints one JSON object per line: {"accepted": ID, "seq": N}, {"rejected": ID, "code": CODE}, {"tick": STATUS, "seq": N},
// {"seq": N, "id": ID, "from": USER, "body": TEXT}. A message that another device of the user has sent has "to" instead of
// "from", and does not count. With a message it ends after the tick "delivered". Exit codes: 0 done, 1 rejected or disconnected,
// 4 time ran out, 64 usage.
//
// It has one session and does not reconnect. send_and_listen.py does, and docs/PROTOCOL.md has all rules.

import { randomBytes, randomUUID } from "node:crypto";
import { readFileSync } from "node:fs";
import { createRequire } from "node:module";
import { dirname, join, resolve } from "node:path";
import { fileURLToPath } from "node:url";
import { parseArgs } from "node:util";

const { values: options, positionals } = parseArgs({
  allowPositionals: true,
  options: {
    server: { type: "string", default: "127.0.0.1:7401" },
    ca: { type: "string" },
    credentials: { type: "string" },
    to: { type: "string" },
    count: { type: "string", default: "0" },
    timeout: { type: "string", default: "30" },
  },
});
const [text] = positionals;
if (!options.credentials || (text !== undefined && !options.to)) {
  console.error("usage: send_and_listen.mjs --credentials FILE [--server URL] [--ca FILE] [--count N] [--to USER TEXT]");
  process.exit(64);
}

const modules = createRequire(join(resolve(process.env.ROOST_MODULES ?? "."), "index.js"));
const grpc = modules("@grpc/grpc-js");
const loader = modules("@grpc/proto-loader");

const schema = join(dirname(fileURLToPath(import.meta.url)), "../../proto/api");
// Numbers of 64 bits become text, because JavaScript would round them.
const definition = loader.loadSync("roost/v1/messaging.proto", {
  includeDirs: [schema], keepCase: true, longs: String, enums: String, defaults: true, oneofs: true,
});
const { Messaging } = grpc.loadPackageDefinition(definition).roost.v1;

const [address, scheme] = options.server.split("://").reverse();
const isEncrypted = options.ca || scheme === "https";
// Never falls back to a connection without TLS: the first frame holds the device's key.
const trust = isEncrypted
  ? grpc.credentials.createSsl(options.ca && readFileSync(options.ca))
  : grpc.credentials.createInsecure();
const session = new Messaging(address.replace(/\/$/, ""), trust, { "grpc.keepalive_time_ms": 10_000 }).Session();

const show = (line) => console.log(JSON.stringify(line));
const count = Number(options.count);
let received = 0;
let isTicked = text === undefined;
let exitCode = 1;
let serverTime;
/** The message's place in the recipient's queue, once it is accepted. */
let place;
/** Receipts that came before the answer. */
const early = [];

/** Ends this side of the stream once there is nothing left to wait for. The server answers, and then ends its side. */
function endIfDone() {
  if (isTicked && received >= count) {
    exitCode = 0;
    session.end();
  }
}

function welcome(welcome) {
  serverTime = welcome.server_time_ms;
  if (count > 0) {
    // The server hands out the queue once it has heard that the client is still there.
    session.write({ ping: {} });
    send();
  }
}

/** Called when this session gets all ticks from now on. */
function send() {
  if (text === undefined) {
    return;
  }
  // Each run has a chain of its own, whose positions begin with 1.
  const chain = (randomBytes(8).readBigUInt64BE() >> 1n) + 1n;
  const place = { producer_id: chain.toString(), position: "1", sent_at_ms: serverTime };
  session.write({ send: { id: randomUUID(), to: options.to, kind: "KIND_TEXT", body: Buffer.from(text), ...place } });
}

function answer({ id, message_ref: accepted, error }) {
  if (error) {
    show({ rejected: id, code: error.code });
    session.end();
    return;
  }
  place = accepted;
  show({ accepted: id, seq: Number(place.seq) });
  early.forEach(tick);
  endIfDone();
}

/** A receipt tells the status of many messages: of all up to a seq, apart from lost ones, or of some ranges. */
function tick(receipt) {
  if (!place) {
    early.push(receipt);
    return;
  }
  const seq = BigInt(place.seq);
  const isIn = (ranges) => ranges.some(({ first, last }) => BigInt(first) <= seq && seq <= BigInt(last));
  const isMeant = isIn([{ first: "1", last: receipt.up_to_seq }, ...receipt.exactly]) && !isIn(receipt.lost);
  if (isMeant && receipt.peer === options.to && receipt.incarnation === place.incarnation) {
    show({ tick: receipt.status.replace("STATUS_", "").toLowerCase(), seq: Number(seq) });
    isTicked = true;
  }
}

function receipts({ receipts }) {
  receipts.forEach(tick);
  if (count > 0 && receipts.length > 0) {
    session.write({ receipt_ack: { revision: receipts.at(-1).revision } });
  }
  endIfDone();
}

function entries({ incarnation, entries, skipped }) {
  let last = 0n;
  for (const { seq, envelope } of entries) {
    last = BigInt(seq);
    if (envelope.kind === "KIND_NOTICE") {
      continue; // News about the account.
    }
    const { id, from, to } = envelope;
    // With `to`, another device of this user has sent it.
    show({ seq: Number(seq), id, ...(to ? { to } : { from }), body: envelope.body.toString() });
    received += to ? 0 : 1;
  }
  for (const range of skipped) {
    last = BigInt(range.last) > last ? BigInt(range.last) : last;
  }
  // Only now: what is acknowledged is deleted.
  session.write({ ack: { cursor: { incarnation, seq: last.toString() } } });
  endIfDone();
}

session.on("data", (frame) => {
  if (session.writableEnded && frame.frame !== "goodbye") {
    return; // It comes again in the next session, because it is not acknowledged.
  }
  switch (frame.frame) {
    case "welcome": return welcome(frame.welcome);
    case "send": return answer(frame.send);
    case "entries": return entries(frame.entries);
    case "receipts": return receipts(frame.receipts);
    case "watching": return send();
    case "goodbye": return console.error(`${frame.goodbye.error?.code}: ${frame.goodbye.error?.message}`);
  }
});
session.on("error", (error) => {
  console.error(error.message);
  process.exit(1);
});
session.on("end", () => process.exit(exitCode));
setTimeout(() => process.exit(4), Number(options.timeout) * 1000);

const { user, device, key } = JSON.parse(readFileSync(options.credentials, "utf8"));
const hello = { user, device, key: Buffer.from(key, "base64"), client: "send_and_listen.mjs" };
// `attach` receives the queue and the receipts. `watch` receives only receipts, beside any other session of the device.
const wish = count > 0 ? { attach: { window_entries: 256, on_first_frame: true } } : { watch: true };
session.write({ hello: { ...hello, ...wish } });
