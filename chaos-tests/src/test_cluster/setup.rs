//! Settings of a test's cluster.

/// Settings of a test's cluster.
#[derive(Clone, Debug)]
pub struct Setup {
    /// Number of nodes.
    pub nodes: u16,
    /// Number of shards, a power of two.
    pub shards: u32,
    /// TOML for every node, which overrides the defaults.
    pub toml: String,
    /// Whether to wait until no other cluster with this setting runs on this machine.
    pub exclusive: bool,
    /// Whether clients are encrypted.
    pub tls: bool,
}

impl Setup {
    /// `nodes` nodes, eight shards, default settings.
    #[must_use]
    pub fn nodes(nodes: u16) -> Self {
        Self {
            nodes,
            shards: 8,
            toml: String::new(),
            exclusive: false,
            tls: false,
        }
    }

    /// Runs alone among clusters with this setting: on a small machine, two loaded clusters at once distort each other's
    /// results.
    #[must_use]
    pub fn exclusive(self) -> Self {
        Self {
            exclusive: true,
            ..self
        }
    }

    /// Encrypts clients, with a new certificate.
    #[must_use]
    pub fn tls(self) -> Self {
        Self { tls: true, ..self }
    }

    /// Adds settings for every node.
    #[must_use]
    pub fn toml(self, toml: impl Into<String>) -> Self {
        Self {
            toml: toml.into(),
            ..self
        }
    }

    /// Sets the number of shards.
    #[must_use]
    pub fn shards(self, shards: u32) -> Self {
        Self { shards, ..self }
    }
}
