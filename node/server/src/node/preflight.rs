//! Loads and validates everything that the config refers to, before the node opens its store.
//!
//! `roost doctor` runs the same code, so it rejects the same configs as a node would. Add new
//! startup checks here. Nothing in this module may modify the host.

use std::sync::Arc;

use anyhow::Context as _;
use roost_base::config::Config;
use roost_cluster::tls::public_certificate::Certificate;
use roost_messaging::calls::IceServers;
use roost_messaging::media::Bucket;
use roost_messaging::webhooks::before_send::BeforeSendHook;
use roost_messaging::{push, sms};

/// The certificate, keys and external services that the config refers to.
pub struct Resources {
    pub certificate: Option<Arc<Certificate>>,
    pub(super) sms_provider: Option<sms::Provider>,
    pub(super) push_services: push::PushClients,
    pub(super) hook: Option<BeforeSendHook>,
    pub(super) ice_servers: IceServers,
    pub(super) bucket: Option<Bucket>,
}

/// Runs the startup checks.
///
/// # Errors
/// Returns the first problem that prevents a node from starting with this config.
pub async fn preflight(config: &Config) -> anyhow::Result<Resources> {
    Ok(Resources {
        certificate: load_certificate(config).await?,
        sms_provider: sms::Provider::load(&config.sms)?,
        push_services: push::PushClients::load(&config.push)?,
        hook: BeforeSendHook::load(&config.before_send)?,
        ice_servers: IceServers::load(&config.calls)?,
        bucket: Bucket::open(&config.media).context("failed to open media.bucket")?,
    })
}

/// Loads the certificate for the client ports, if one is configured.
async fn load_certificate(config: &Config) -> anyhow::Result<Option<Arc<Certificate>>> {
    let tls = &config.tls;
    if tls.certificate.as_os_str().is_empty() {
        return Ok(None);
    }
    let certificate_path = tls.certificate.clone();
    let key_path = tls.key.clone();
    let result = Certificate::load(certificate_path, key_path, &config.cluster.tokens).await;
    result
        .map(Some)
        .context("failed to load tls.certificate and tls.key")
}
