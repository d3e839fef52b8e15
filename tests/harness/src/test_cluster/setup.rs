//! Test cluster settings.

/// Settings for a test cluster.
#[derive(Clone, Debug)]
pub struct Setup {
    /// Number of nodes.
    pub nodes: u16,
    /// Number of shards, a power of two.
    pub shards: u32,
    /// TOML that overrides the defaults on every node.
    pub toml: String,
    /// Whether clients use TLS.
    pub tls: bool,
}

impl Setup {
    /// Creates a setup with `nodes` nodes, eight shards and default settings.
    #[must_use]
    pub fn nodes(nodes: u16) -> Self {
        Self {
            nodes,
            shards: 8,
            toml: String::new(),
            tls: false,
        }
    }

    /// Enables TLS for clients, with a new certificate.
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
