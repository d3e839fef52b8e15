//! Config validation beyond the types and ranges of individual settings.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use reqwest::Url;
use tracing_subscriber::EnvFilter;

use super::{Cluster, Config, Error, Forwarding, IceUrl, SmsProvider};

impl Config {
    /// Validates that a node can run with this config.
    ///
    /// # Errors
    /// Fails on the first invalid setting. The error names the setting, the problem and the fix.
    pub fn validate(&self) -> Result<(), Error> {
        self.check_ranges("")?;
        self.cluster.check_ranges("cluster.")?;
        self.raft.check_ranges("raft.")?;
        self.queue.check_ranges("queue.")?;
        self.session.check_ranges("session.")?;
        self.storage.check_ranges("storage.")?;
        self.before_send.check_ranges("before_send.")?;
        self.sms.check_ranges("sms.")?;
        self.media.check_ranges("media.")?;
        self.validate_log()?;
        self.validate_names()?;
        self.validate_addresses()?;
        self.validate_web_url()?;
        self.validate_proxy()?;
        self.validate_cluster()?;
        require(
            self.queue.history_ms <= self.queue.ttl_max_ms.min(self.media.ttl_ms),
            "queue.history_ms",
            "is longer than messages and files are kept: raise queue.ttl_max_ms and media.ttl_ms \
             to at least the same value",
        )?;
        require(
            is_domain(&self.xmpp.domain),
            "xmpp.domain",
            "must be a lowercase domain, such as chat.example",
        )?;
        let bucket = Url::parse(&self.media.bucket);
        require(
            self.media.bucket.is_empty() || bucket.is_ok_and(|url| url.scheme() == "s3"),
            "media.bucket",
            "must be a URL like s3://bucket/path",
        )?;
        require(
            self.app.report_service.is_empty()
                || crate::ids::UserId::is_service(&self.app.report_service),
            "app.report_service",
            "must be the name of a service account",
        )?;
        if self.app.jwks.contains("://") {
            self.validate_url("app.jwks", &self.app.jwks)?;
        }
        require(
            !self.app.audience.is_empty(),
            "app.audience",
            "is empty; set it to the `aud` claim of your tokens",
        )?;
        if !self.before_send.url.is_empty() {
            self.validate_url("before_send.url", &self.before_send.url)?;
            require(
                !self.before_send.secret_file.as_os_str().is_empty(),
                "before_send.secret_file",
                "is empty; specify a file that contains the hook's secret",
            )?;
        }
        self.validate_sms()?;
        self.validate_calls()?;
        self.validate_push()
    }

    fn validate_calls(&self) -> Result<(), Error> {
        for url in self.calls.urls.iter().map(|url| IceUrl::parse(url)) {
            require(
                url.is_some(),
                "calls.urls",
                "must be URLs like stun:HOST, turn:HOST:3478?transport=udp or turns:HOST:443",
            )?;
            require(
                !(url.is_some_and(|url| url.is_relay())
                    && self.calls.secret_file.as_os_str().is_empty()),
                "calls.secret_file",
                "is empty; specify a file that contains the TURN server's static-auth-secret",
            )?;
        }
        Ok(())
    }

    fn validate_log(&self) -> Result<(), Error> {
        require(
            EnvFilter::try_new(&self.log.filter).is_ok(),
            "log.filter",
            "is not a valid filter, such as \"info,roost_cluster::peer=debug\"",
        )
    }

    fn validate_names(&self) -> Result<(), Error> {
        require(
            !self.data_dir.as_os_str().is_empty(),
            "data_dir",
            "is empty; specify a directory",
        )?;
        let is_valid_name =
            (1..=64).contains(&self.name.len()) && !self.name.contains(char::is_control);
        require(is_valid_name, "name", "must be 1 to 64 bytes of text")
    }

    fn validate_addresses(&self) -> Result<(), Error> {
        let listen = &self.listen;
        require(
            self.insecure || self.plaintext_listener().is_none(),
            "listen",
            "has a non-loopback client address without encryption: set tls.certificate and \
             tls.key, or insecure = true if a proxy terminates TLS",
        )?;
        require(
            listen.admin.ip().is_loopback(),
            "listen.admin",
            "must be a loopback address, because its connections are not encrypted; use ssh or \
             kubectl exec for remote access",
        )?;
        require(
            self.tls.certificate.as_os_str().is_empty() == self.tls.key.as_os_str().is_empty(),
            "tls.certificate",
            "and tls.key must be set together",
        )?;
        // If this is empty, the node does not advertise an address, and clients reconnect to the
        // address that they already have.
        if !self.advertise.client.is_empty() {
            validate_advertised("advertise.client", &self.advertise.client, listen.client)?;
        }
        validate_advertised("advertise.peer", &self.advertise.peer, listen.peer)
    }

    fn validate_web_url(&self) -> Result<(), Error> {
        /// First path segments of the web port's routes. If the base path started with one of them,
        /// the node could not determine whether a proxy has already stripped the prefix.
        const ROUTES: [&str; 4] = ["api", "files", "media", "session"];
        if self.web.url.is_empty() {
            return Ok(());
        }
        let path = self.web.base_path();
        let is_allowed_char = |c: char| c.is_ascii_alphanumeric() || "/-._~".contains(c);
        let is_valid = Url::parse(&self.web.url).is_ok_and(|url| {
            let has_only_origin_and_path =
                self.web_url() == url.origin().ascii_serialization() + path.as_str();
            ["http", "https"].contains(&url.scheme()) && has_only_origin_and_path
        });
        require(
            is_valid && path.chars().all(is_allowed_char) && !path.contains("//"),
            "web.url",
            "must be a URL like https://chat.example.com or https://example.com/chat",
        )?;
        require(
            !path
                .split('/')
                .nth(1)
                .is_some_and(|first| ROUTES.contains(&first)),
            "web.url",
            "has a path that starts with /api, /files, /media or /session, which are reserved by \
             Roost",
        )
    }

    fn validate_proxy(&self) -> Result<(), Error> {
        let proxy = &self.proxy;
        let trusted = proxy.trusted_networks()?;
        require(
            trusted.iter().all(|network| network.prefix_len() > 0),
            "proxy.trusted",
            "covers every address, so any client could forge its address: list only the proxies",
        )?;
        let ports = [proxy.client, proxy.web, proxy.xmpp, proxy.xmpps];
        require(
            trusted.is_empty() == (ports == [Forwarding::Off; 4]),
            "proxy.trusted",
            "must be set together with proxy.client, proxy.web, proxy.xmpp or proxy.xmpps",
        )?;
        for (key, port) in [("proxy.xmpp", proxy.xmpp), ("proxy.xmpps", proxy.xmpps)] {
            require(
                port != Forwarding::XForwardedFor,
                key,
                "must be proxy-protocol, because XMPP has no HTTP headers",
            )?;
        }
        require(
            proxy.web == Forwarding::Off || !self.web.url.is_empty(),
            "web.url",
            "must be set to the proxy's public URL, because proxy.web is set",
        )
    }

    fn validate_cluster(&self) -> Result<(), Error> {
        let cluster = &self.cluster;
        require(
            cluster.shards == 0 || cluster.shards.is_power_of_two(),
            "cluster.shards",
            "must be a power of two, because users are assigned to shards by the top bits of a \
             hash",
        )?;
        let nodes = &cluster.initial_nodes;
        for (index, node) in nodes.iter().enumerate() {
            require(
                is_host_port(node),
                "cluster.initial_nodes",
                "must be a list of host:port",
            )?;
            require(
                !nodes[..index].contains(node),
                "cluster.initial_nodes",
                "contains a duplicate address",
            )?;
        }
        self.validate_tokens()
    }

    fn validate_tokens(&self) -> Result<(), Error> {
        let tokens = &self.cluster.tokens;
        let is_local = self.listen.peer.ip().is_loopback();
        require(
            !tokens.is_empty() || is_local && self.bootstrap_nodes() == [self.advertised_peer()],
            "cluster.tokens",
            "is empty, so no other node could connect: generate a token with `roost token` and \
             set it on all nodes",
        )?;
        require(
            tokens.iter().all(|token| !token.reveal().is_empty()),
            "cluster.tokens",
            "contains an empty token",
        )?;
        require(
            is_local || tokens.iter().all(super::Token::is_strong),
            "cluster.tokens",
            "contains a weak token while listen.peer is a non-loopback address, so any host \
             could try to guess it: generate tokens with `roost token`",
        )
    }

    fn validate_sms(&self) -> Result<(), Error> {
        let sms = &self.sms;
        let is_code = |code: &String| {
            (1..=7).contains(&code.len()) && code.bytes().all(|digit| digit.is_ascii_digit())
        };
        require(
            sms.countries.iter().all(is_code),
            "sms.countries",
            "must be a list of calling codes without +, such as [\"49\", \"43\"]",
        )?;
        let is_valid_name =
            (1..=32).contains(&sms.app_name.len()) && !sms.app_name.contains(char::is_control);
        require(
            is_valid_name,
            "sms.app_name",
            "must be 1 to 32 bytes of text",
        )?;
        let listeners = [self.listen.client, self.listen.web, self.listen.peer];
        let is_local = listeners.iter().all(|address| address.ip().is_loopback())
            && self.proxy.trusted.is_empty()
            && Url::parse(&self.web.url).map_or(true, |url| is_loopback(&url));
        require(
            is_local || !sms.reveal_pins,
            "sms.reveal_pins",
            "lets anyone sign in as any user, so it requires loopback addresses and no proxy",
        )?;
        if sms.provider == SmsProvider::Off {
            return Ok(());
        }
        let is_valid_account =
            !sms.account.is_empty() && sms.account.bytes().all(|b| b.is_ascii_alphanumeric());
        require(
            sms.provider != SmsProvider::Twilio || is_valid_account && !sms.sender.is_empty(),
            "sms.account",
            "must be a Twilio account SID, and sms.sender must be set",
        )?;
        require(
            !sms.secret_file.as_os_str().is_empty(),
            "sms.secret_file",
            "is empty; specify a file that contains the provider's secret",
        )?;
        self.validate_sms_url()
    }

    fn validate_sms_url(&self) -> Result<(), Error> {
        let text = &self.sms.url;
        if text.is_empty() && self.sms.provider == SmsProvider::Twilio {
            return Ok(());
        }
        self.validate_url("sms.url", text)
    }

    fn validate_push(&self) -> Result<(), Error> {
        let push = &self.push;
        let is_set = |file: &Path| !file.as_os_str().is_empty();
        if is_set(&push.fcm_account_file) {
            self.validate_url("push.fcm_url", &push.fcm_url)?;
        }
        if is_set(&push.apns_key_file) {
            self.validate_url("push.apns_url", &push.apns_url)?;
            let ids = [&push.apns_key_id, &push.apns_team, &push.apns_topic];
            require(
                ids.iter().all(|id| !id.is_empty()),
                "push.apns_key_file",
                "also requires push.apns_key_id, push.apns_team and push.apns_topic",
            )?;
        }
        let contact = &push.web_contact;
        require(
            !is_set(&push.web_key_file)
                || contact.starts_with("mailto:")
                || contact.starts_with("https://"),
            "push.web_contact",
            "must be an address like mailto:admin@example.com or https://example.com/contact",
        )?;
        if !push.webhook_url.is_empty() {
            self.validate_url("push.webhook_url", &push.webhook_url)?;
            require(
                is_set(&push.webhook_secret_file),
                "push.webhook_secret_file",
                "is empty; specify a file that contains the webhook's secret",
            )?;
        }
        Ok(())
    }

    /// Validates the URL of an external service.
    fn validate_url(&self, key: &'static str, text: &str) -> Result<(), Error> {
        let url = Url::parse(text).ok();
        let url = url.filter(|url| url.has_host() && ["http", "https"].contains(&url.scheme()));
        require(
            url.is_some(),
            key,
            "must be a URL like https://service.example/send",
        )?;
        let is_secure = url.is_some_and(|url| url.scheme() == "https" || is_loopback(&url));
        require(
            is_secure || self.insecure,
            key,
            "is a non-loopback URL without encryption, which could expose secrets: use https:// \
             or set insecure = true",
        )
    }
}

impl Cluster {
    /// Validates the settings against an existing cluster. The cluster may have more shards than
    /// it was bootstrapped with.
    ///
    /// # Errors
    /// [`Error::Shards`] or [`Error::Immutable`] if a nonzero setting conflicts with the cluster.
    pub fn check_immutable(&self, shards: u32, replication_factor: u32) -> Result<(), Error> {
        if self.shards > shards {
            let value = self.shards;
            return Err(Error::Shards { value, shards });
        }
        match self.replication_factor {
            value if value == 0 || value == replication_factor => Ok(()),
            value => Err(Error::Immutable {
                key: "cluster.replication_factor",
                value,
                fixed: replication_factor,
            }),
        }
    }

    /// Returns the shard count and replication factor for bootstrapping a cluster with these
    /// settings.
    #[must_use]
    pub fn bootstrap_params(&self) -> (u32, u32) {
        let or_default = |value, default| if value == 0 { default } else { value };
        (
            or_default(self.shards, 4),
            or_default(self.replication_factor, 3),
        )
    }
}

/// Whether the URL's host is a loopback address or `localhost`.
#[must_use]
pub fn is_loopback(url: &Url) -> bool {
    let host = url.host_str().unwrap_or_default();
    let address = host.trim_matches(['[', ']']).parse::<IpAddr>();
    host == "localhost" || address.is_ok_and(|address| address.is_loopback())
}

fn validate_advertised(key: &'static str, text: &str, listen: SocketAddr) -> Result<(), Error> {
    if text.is_empty() {
        return require(
            !listen.ip().is_unspecified(),
            key,
            "must be set, because the node listens on every address",
        );
    }
    require(is_host_port(text), key, "must be host:port")
}

fn is_domain(text: &str) -> bool {
    let is_allowed = |c: char| c.is_alphanumeric() && !c.is_uppercase() || "-.".contains(c);
    (1..=253).contains(&text.len()) && text.chars().all(is_allowed)
}

fn is_host_port(text: &str) -> bool {
    let Some((host, port)) = text.rsplit_once(':') else {
        return false;
    };
    let is_valid_host =
        !host.is_empty() && !host.contains(|c: char| c.is_whitespace() || "/@".contains(c));
    is_valid_host && port.parse::<u16>().is_ok_and(|port| port != 0)
}

fn require(condition: bool, key: &'static str, problem: &'static str) -> Result<(), Error> {
    if condition {
        Ok(())
    } else {
        Err(Error::Rejected { key, problem })
    }
}
