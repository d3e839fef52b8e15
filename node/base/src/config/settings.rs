//! Every setting: unit, default, bounds, and what happens at the bound.
//!
//! Integers whose name ends in `_ms` are milliseconds; in `_bytes` or `bytes_max`, bytes. Settings of the queue may differ
//! between nodes: the leader's apply, and travel with each batch.

use std::fmt;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::path::PathBuf;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::{Deserialize, Serialize};

use super::{Error, memory};

const KIB: u64 = 1024;
const MIB: u64 = 1024 * KIB;
const GIB: u64 = 1024 * MIB;
const SECOND: u64 = 1000;
const MINUTE: u64 = 60 * SECOND;
const HOUR: u64 = 60 * MINUTE;
const DAY: u64 = 24 * HOUR;

/// Length of a token that cannot be guessed.
const SECRET_BYTES: usize = 32;

/// Declares a section: each field with its default and, for numbers, the range that `check_ranges` enforces. These comments are
/// the text of `docs/REFERENCE.md`.
macro_rules! section {
    ($(#[doc = $doc:literal])* $name:ident {
        $($(#[doc = $field_doc:literal])* $field:ident: $type:ty = $default:expr $(, within $range:expr)?;)*
    }) => {
        $(#[doc = $doc])*
        #[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
        #[serde(default, deny_unknown_fields)]
        pub struct $name {
            $($(#[doc = $field_doc])* pub $field: $type,)*
        }

        impl Default for $name {
            fn default() -> Self {
                Self { $($field: $default,)* }
            }
        }

        impl $name {
            /// Rejects a number outside its range. `section` is the table's name with its dot.
            #[allow(unused_variables, dead_code, reason = "a section may hold no number")]
            pub(super) fn check_ranges(&self, section: &str) -> Result<(), Error> {
                $($(within(section, stringify!($field), self.$field, $range)?;)?)*
                Ok(())
            }

            /// The section's description, and each setting's name, range and description.
            pub fn documentation() -> (&'static str, Vec<Documentation>) {
                (concat!($($doc),*).trim(), vec![$(Documentation {
                    field: stringify!($field),
                    range: None$(.or({
                        let range: RangeInclusive<$type> = $range;
                        Some((range.start().to_string(), range.end().to_string()))
                    }))?,
                    text: concat!($($field_doc),*).trim(),
                },)*])
            }
        }
    };
}

/// What the documentation says about a setting.
pub struct Documentation {
    /// The name of the setting within its section.
    pub field: &'static str,
    /// The smallest and the largest value of a number.
    pub range: Option<(String, String)>,
    /// The doc comment of the setting.
    pub text: &'static str,
}

section! {
    /// The settings of a node.
    Config {
        /// Directory of all data of the node. Created with mode 0700 if missing.
        data_dir: PathBuf = PathBuf::from("roost-data");
        /// Display name of the node, by default the host's name. It may change: the node is identified by an id in its
        /// data directory.
        name: String = host_name();
        /// Serves clients beyond loopback although there is no `tls.certificate`, because a proxy in front ends TLS. Without it, such
        /// a node does not start.
        insecure: bool = false;
        /// Interval between two test messages that the node sends itself through each shard, to measure loss and delay.
        /// 0 turns them off.
        canary_interval_ms: u64 = 0, within 0..=HOUR;
        /// How long the node still takes clients after it was told to stop, while `/readyz` says that it stops. Load balancers need
        /// this time to learn of it.
        drain_after_ms: u64 = 0, within 0..=MINUTE;
        /// Ends the process when its standard input closes, so that a node never outlives the process that started it. For
        /// `roost dev` and tests.
        exit_with_stdin: bool = false;
        /// Where the node listens.
        listen: Listen = Listen::default();
        /// The certificate for clients.
        tls: Tls = Tls::default();
        /// The addresses that the node gives to others.
        advertise: Advertise = Advertise::default();
        /// Reverse proxies and load balancers in front of the node.
        proxy: Proxy = Proxy::default();
        /// Settings of the whole cluster.
        cluster: Cluster = Cluster::default();
        /// Consensus within a shard.
        raft: Raft = Raft::default();
        /// Bounds of users' queues.
        queue: Queue = Queue::default();
        /// Clients' sessions.
        session: Session = Session::default();
        /// The disk, and the memory that saves reading it.
        storage: Storage = Storage::default();
        /// XMPP.
        xmpp: Xmpp = Xmpp::default();
        /// The port for browsers.
        web: Web = Web::default();
        /// Your own app.
        app: App = App::default();
        /// Text messages to phones.
        sms: Sms = Sms::default();
        /// Services that wake devices.
        push: Push = Push::default();
        /// Pictures and other files.
        media: Media = Media::default();
        /// The log on standard error.
        log: Log = Log::default();
    }
}

section! {
    /// Where the node listens, each `address:port`. `[::]` is every IPv4 and IPv6 address, and
    /// also works on a host without IPv6.
    Listen {
        /// For clients (gRPC). Beyond loopback it needs `tls.certificate` or `insecure`.
        client: SocketAddr = SocketAddr::from(([127, 0, 0, 1], 7400));
        /// For browsers and programs (HTTP): the chat, sign-up, the API for services, and XMPP over WebSocket. As safe as `listen.client`.
        web: SocketAddr = SocketAddr::from(([127, 0, 0, 1], 7700));
        /// For XMPP clients. With `tls.certificate` they must use STARTTLS, otherwise they may.
        xmpp: SocketAddr = SocketAddr::from(([127, 0, 0, 1], 5222));
        /// For XMPP clients that begin with TLS. Only open with `tls.certificate`, or with
        /// `proxy.xmpps` if the proxy terminates TLS.
        xmpps: SocketAddr = SocketAddr::from(([127, 0, 0, 1], 5223));
        /// For other nodes (gRPC), always encrypted.
        peer: SocketAddr = SocketAddr::from(([127, 0, 0, 1], 7500));
        /// For health and metrics.
        http: SocketAddr = SocketAddr::from(([127, 0, 0, 1], 7600));
        /// For administrators (gRPC). Only a loopback address, because its connections are not encrypted.
        admin: SocketAddr = SocketAddr::from(([127, 0, 0, 1], 7650));
    }
}

section! {
    /// The certificate for clients, as PEM files. The files are read again every minute. Without them clients are not
    /// encrypted.
    Tls {
        /// File with the certificate, followed by the intermediate certificates that clients need.
        certificate: PathBuf = PathBuf::new();
        /// File with the certificate's secret key.
        key: PathBuf = PathBuf::new();
    }
}

section! {
    /// The addresses that this node gives to others, each `host:port`. If empty, the address in `listen`.
    Advertise {
        /// Clients get this address when their own node stops and sends them to this one. If it is empty and the node
        /// listens on every address (`0.0.0.0`), clients are not sent to this node: they connect again to the address
        /// that they have, for instance a load balancer's. The same holds if it is empty and
        /// `proxy.client` is set.
        client: String = String::new();
        /// For other nodes. Required when the node listens on every address, because other nodes cannot connect to `0.0.0.0`.
        peer: String = String::new();
    }
}

section! {
    /// Reverse proxies and load balancers in front of the node. Per-address limits use the client
    /// address that they report. See [Behind a proxy](OPERATIONS.md#behind-a-proxy).
    Proxy {
        /// IP addresses or CIDR ranges of the proxies, such as `10.0.0.0/24`. Connections from any
        /// other address are treated as direct clients.
        trusted: Vec<String> = Vec::new();
        /// How the proxies report the client address on `listen.client`: `x-forwarded-for`, or
        /// `proxy-protocol` (version 1 or 2, then required from them). Empty: they do not.
        client: Forwarding = Forwarding::Off;
        /// The same for `listen.web`.
        web: Forwarding = Forwarding::Off;
        /// The same for `listen.xmpp`, which supports only `proxy-protocol`.
        xmpp: Forwarding = Forwarding::Off;
        /// The same for `listen.xmpps`, which supports only `proxy-protocol`.
        xmpps: Forwarding = Forwarding::Off;
    }
}

section! {
    /// XMPP. See [XMPP.md](XMPP.md).
    Xmpp {
        /// The domain of all addresses, `PHONE@DOMAIN`. Clients look up its SRV records to find the nodes. The same on every node.
        domain: String = "localhost".to_owned();
    }
}

section! {
    /// The port for browsers.
    Web {
        /// Directory of the chat, which `cargo xtask web` builds. Empty: `web` beside the program, or `../share/roost/web` from there.
        static_dir: PathBuf = PathBuf::new();
        /// Origins of other sites whose pages may open sessions here, such as `https://www.example.com`.
        origins: Vec<String> = Vec::new();
        /// Public URL of this port, such as `https://chat.example.com` or
        /// `https://example.com/chat`. Every URL that the node hands out starts with it. Empty: the
        /// address in `listen.web`, or `xmpp.domain` if the node listens on every address.
        url: String = String::new();
    }
}

section! {
    /// Your own app: its users, and the programs that write to them. See [APPS.md](APPS.md).
    App {
        /// The public keys with which your backend signs the tokens of its users: the URL or the path of a JSON Web Key Set. It is read
        /// again after a minute, and for a token with an unknown key. Empty: there is no login by token.
        jwks: String = String::new();
        /// The claim `aud` of these tokens. It keeps out tokens that the same keys have signed for another purpose.
        audience: String = "roost".to_owned();
        /// Their claim `iss`. Set it if the keys are those of a provider with other customers. Empty: it is not checked.
        issuer: String = String::new();
        /// Hosts of webhooks that may be in a private network, and may be called without TLS. All other webhooks need `https://` and
        /// a public address.
        private_hosts: Vec<String> = Vec::new();
    }
}

section! {
    /// Settings of the whole cluster. `shards` and `replication_factor` are fixed when the cluster is created. A node with other
    /// values does not start.
    Cluster {
        /// Peer addresses (`host:port`) of the founding nodes, the same on every node. A node whose own address is not among
        /// them joins their cluster. Empty: a cluster founded by this node alone.
        initial_nodes: Vec<String> = Vec::new();
        /// Secrets that nodes know each other by; `roost token` prints one. The first is used, all are accepted, so a
        /// token is changed by rolling restarts. Only a node that founds a cluster of itself alone on loopback needs none.
        tokens: Vec<Token> = Vec::new();
        /// Number of user shards, a power of two. It stays for ever: see [how to choose it](OPERATIONS.md#found-a-cluster).
        /// 0: as the cluster has them, and 16 for a new one.
        shards: u32 = 0, within 0..=65_536;
        /// Replicas of each shard, each on its own node. While there are fewer nodes, each node has one. 0: as the cluster has them,
        /// and 3 for a new one.
        replication_factor: u32 = 0, within 0..=7;
        /// What fails together with this node, such as a rack or a data centre. No two replicas of a shard are in one zone
        /// while there are as many zones as replicas. `a/1` is the host 1 in the data centre `a`: replicas are in different data
        /// centres, if there are enough, and then on different hosts. Empty: the node is a zone of its own.
        zone: String = String::new();
        /// A new disk at the name and peer address of a node that has been silent for this long takes the node's place, unless a
        /// shard needs the old disk. The old disk is never admitted again.
        replace_after_ms: u64 = 10 * MINUTE, within 1_000..=DAY;
    }
}

section! {
    /// Consensus within a shard.
    Raft {
        /// Minimum time for an election. The default is for round trips between nodes of up to 20 ms; for longer ones, set
        /// ten times the longest. Heartbeats, the longest election and the time after which a sync counts as hanging
        /// follow from it.
        election_timeout_ms: u64 = 200, within 30..=10_000;
        /// Bytes of log, all replicas of the node together. Beyond it, the longest logs are purged first.
        log_bytes_max: u64 = 512 * MIB, within MIB..=1024 * GIB;
        /// Rate limit for sent snapshots and backups, all replicas of the node together, so that they do not delay messages. A
        /// snapshot that is not sent in a sixth of `storage.purge_deadline_ms` is started again with a rate of its own, which
        /// doubles each time.
        snapshot_bytes_per_second: u64 = 32 * MIB, within MIB..=64 * GIB;
        /// Time in which the replicas of all shards compare their states once, one shard after the other. 0 turns this off.
        consistency_check_interval_ms: u64 = HOUR, within 0..=30 * DAY;
    }
}

section! {
    /// Bounds of users' queues and of the data remembered about senders.
    Queue {
        /// Entries in one user's queue. When it is full, the oldest entries that one of the user's devices has
        /// acknowledged are removed. If there are none, senders get the final `QUEUE_FULL`.
        entries_max: u64 = 100_000, within 1..=100_000_000;
        /// Bytes in one user's queue. When it is full, the same happens as at `entries_max`.
        bytes_max: u64 = 64 * MIB, within MIB..=64 * GIB;
        /// Longest time to live of a message, and the time to live if its sender sets none. A longer one is rejected as
        /// `INVALID`.
        ttl_max_ms: u64 = 30 * DAY, within 1..=3650 * DAY;
        /// Bytes of one message's body; beyond it senders get the final `TOO_LARGE`.
        body_bytes_max: u64 = 64 * KIB, within 1..=MIB;
        /// How long a message id is remembered, counted from its acceptance and again from its expiry. An older send is
        /// rejected with `ID_TOO_OLD`. Rounded up to whole days.
        dedup_window_ms: u64 = 7 * DAY, within MINUTE..=365 * DAY;
        /// Message ids remembered for each sender device and shard. Beyond it the oldest are forgotten before
        /// `dedup_window_ms` is over, and a message as old as those is rejected with `ID_TOO_OLD`.
        sender_ids_max: u64 = 1_000_000, within 1..=1_000_000_000;
    }
}

section! {
    /// Clients' sessions.
    Session {
        /// Sessions on this node. Beyond it, new clients are told to connect to another node. By default they take three quarters
        /// of the memory that the process may use, at 56 KiB each.
        sessions_max: usize = memory::session_capacity(), within 1..=10_000_000;
        /// Messages that one user's sessions may send in a second, on all nodes together, and ten times as many at once after a
        /// pause. Further ones get the retryable `OVERLOADED` with the time to wait. 0: no limit.
        messages_per_second: u32 = 200, within 0..=1_000_000;
        /// The same in bytes of message bodies.
        bytes_per_second: u64 = MIB, within 0..=GIB;
        /// A device that was not connected for this long is removed, unless it is the account's last one. Messages no
        /// longer wait for it.
        device_idle_max_ms: u64 = 30 * DAY, within DAY..=3650 * DAY;
    }
}

section! {
    /// The disk, and the memory that saves reading it.
    Storage {
        /// Share of the file system's bytes and of its inodes that stays free. Below it the node gives up its
        /// leaderships and rejects sends with the retryable `DISK_LOW`. 0 turns this off.
        disk_reserve_percent: u32 = 10, within 0..=90;
        /// Memory for caches and for writes that are not in files yet. The node needs other memory too, above all for
        /// sessions.
        memory_bytes: u64 = 48 * MIB, within 12 * MIB..=1024 * GIB;
        /// The longest time until a delivered message is gone from every file of the data directory (contract C5). The log is
        /// part of that time: a node that was away for more than a third of it catches up by snapshot.
        purge_deadline_ms: u64 = HOUR, within 6 * SECOND..=30 * DAY;
    }
}

section! {
    /// Text messages with PINs, for sign-up. See [Text messages](OPERATIONS.md#text-messages).
    Sms {
        /// The service that sends text messages: `twilio` or `webhook`. If empty, sign-up is off.
        provider: SmsProvider = SmsProvider::Off;
        /// Where the provider is called. Required for a webhook; for Twilio the default is its public API. Beyond loopback it
        /// must begin with `https://`, or `insecure` must be set.
        url: String = String::new();
        /// Twilio's account SID.
        account: String = String::new();
        /// For Twilio: the phone number or name that text messages come from, or the SID of a messaging service.
        sender: String = String::new();
        /// File with the secret: Twilio's auth token, or the key that signs calls of the webhook. It is read when the node
        /// starts.
        secret_file: PathBuf = PathBuf::new();
        /// Calling codes of the countries whose phone numbers can sign up, such as `49`. Empty: all countries.
        countries: Vec<String> = Vec::new();
        /// Text messages that the cluster may send in one day (UTC). Beyond it, requests for a PIN get
        /// `TOO_MANY_REQUESTS`.
        per_day_max: u64 = 1000, within 1..=1_000_000_000;
        /// The service's name in text messages.
        app_name: String = "Roost".to_owned();
    }
}

section! {
    /// Pictures and other files that users send. See [Files](OPERATIONS.md#files).
    Media {
        /// Bytes of one file. Beyond it an upload gets `TOO_LARGE`.
        file_bytes_max: u64 = 100 * MIB, within 1..=GIB;
        /// Bytes of all files of one user. Beyond it an upload gets `QUEUE_FULL`.
        user_bytes_max: u64 = GIB, within MIB..=1024 * GIB;
        /// How long a file is kept after its upload, at most.
        ttl_ms: u64 = 30 * DAY, within MINUTE..=3650 * DAY;
        /// Rate limit for the uploads that clients send to this node, all together, so that they do not delay messages.
        upload_bytes_per_second: u64 = 16 * MIB, within 64 * KIB..=64 * GIB;
        /// The S3 bucket to which files are moved, such as `s3://pictures/roost`. Empty: they stay on the nodes' disks.
        bucket: String = String::new();
    }
}

section! {
    /// Services that wake devices when messages wait for them. Each is off while its first setting is empty. See
    /// [Push notifications](OPERATIONS.md#push-notifications).
    Push {
        /// For Android: the key of a service account of the Firebase project, as Google's console creates it (JSON).
        fcm_account_file: PathBuf = PathBuf::new();
        /// Where Firebase Cloud Messaging is called.
        fcm_url: String = "https://fcm.googleapis.com".to_owned();
        /// For iOS: the key of your Apple developer team for push notifications (`.p8`).
        apns_key_file: PathBuf = PathBuf::new();
        /// The key's id.
        apns_key_id: String = String::new();
        /// The team's id.
        apns_team: String = String::new();
        /// The app's bundle id.
        apns_topic: String = String::new();
        /// Where Apple's service is called. Apps from Xcode need `https://api.sandbox.push.apple.com`.
        apns_url: String = "https://api.push.apple.com".to_owned();
        /// For browsers: a secret key that the nodes sign their calls with (VAPID).
        web_key_file: PathBuf = PathBuf::new();
        /// Where browser vendors reach you, such as `mailto:admin@example.com`.
        web_contact: String = String::new();
        /// The browsers' push services. Clients name the address to call, so others are rejected. `*.` stands for any beginning.
        web_hosts: Vec<String> = web_hosts();
        /// For all others: where your own program is called. Beyond loopback it must begin with `https://`, or `insecure` must be
        /// set.
        webhook_url: String = String::new();
        /// File with the key that signs these calls.
        webhook_secret_file: PathBuf = PathBuf::new();
    }
}

section! {
    /// The log on standard error. It never contains a message body, key or phone number, at any level.
    Log {
        /// The events to log, in `tracing`'s filter syntax: `info`, or `info,roost_cluster::peer=debug`. openraft is off by
        /// default, because it logs every heartbeat; the metrics show its state.
        filter: String = "info,openraft=off".to_owned();
        /// `text`, or `json` for one JSON object per line.
        format: LogFormat = LogFormat::Text;
    }
}

/// The push services of Chrome, Firefox, Edge and Safari.
fn web_hosts() -> Vec<String> {
    let hosts = [
        "fcm.googleapis.com",
        "*.push.services.mozilla.com",
        "*.notify.windows.com",
        "*.push.apple.com",
    ];
    hosts.map(str::to_owned).to_vec()
}

fn host_name() -> String {
    let system = rustix::system::uname();
    let name = system.nodename().to_str().unwrap_or_default();
    match name {
        "" => "node".to_owned(),
        name => name.to_owned(),
    }
}

/// The way in which a proxy reports a client's address.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Forwarding {
    /// Not at all: the socket's peer is the client.
    #[default]
    #[serde(rename = "")]
    Off,
    /// In the `X-Forwarded-For` header of each HTTP request.
    XForwardedFor,
    /// In a PROXY protocol header at the start of each connection.
    ProxyProtocol,
}

/// The service that sends text messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum SmsProvider {
    /// None: sign-up is off.
    #[serde(rename = "")]
    Off,
    /// Twilio's message API.
    Twilio,
    /// Any program that answers HTTP requests.
    Webhook,
}

/// How events are written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// Text for people.
    Text,
    /// JSON for log collectors.
    Json,
}

/// A shared secret. Only `--dump-config` shows it, because its output is a complete config.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Token(String);

impl Token {
    /// A new secret of 32 random bytes, as 43 letters, digits, '-' and '_'.
    #[must_use]
    pub fn generate() -> Self {
        Self(URL_SAFE_NO_PAD.encode(rand::random::<[u8; SECRET_BYTES]>()))
    }

    /// The secret itself, from which keys are derived.
    #[must_use]
    pub fn reveal(&self) -> &str {
        &self.0
    }

    /// Whether the secret has the format of [`Token::draw`]. Others may be short enough to be guessed.
    #[must_use]
    pub fn is_strong(&self) -> bool {
        URL_SAFE_NO_PAD
            .decode(&self.0)
            .is_ok_and(|secret| secret.len() == SECRET_BYTES)
    }
}

impl From<&str> for Token {
    fn from(text: &str) -> Self {
        Self(text.to_owned())
    }
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Token(redacted)")
    }
}

fn within<T: PartialOrd + fmt::Display>(
    section: &str,
    field: &str,
    value: T,
    range: RangeInclusive<T>,
) -> Result<(), Error> {
    if range.contains(&value) {
        return Ok(());
    }
    Err(Error::OutOfRange {
        key: format!("{section}{field}"),
        value: value.to_string(),
        min: range.start().to_string(),
        max: range.end().to_string(),
    })
}
