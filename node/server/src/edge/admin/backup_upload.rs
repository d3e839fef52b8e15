//! Uploads this node's shards to a backup repository in a bucket, one at a time.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::Context as _;
use bytes::Bytes;
use futures::{Stream, TryStreamExt as _};
use parking_lot::Mutex;
use roost_admin_client::AdminError;
use roost_client::ServerError;
use roost_cluster::router::client_errors;
use roost_messaging::service_handle::ServiceHandle;
use roost_proto::admin::read_backup_request::Part;
use roost_proto::admin::{UploadShardRequest, UploadShardResponse, upload_shard_response};
use roost_proto::storage::ShardManifest;
use roost_proto::v1::{Code, Error};
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep};
use tokio_util::sync::DropGuard;

use crate::backup::{Progress, ShardObjects, Source, copy_shard};

/// Time without a poll after which an upload is abandoned.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// The state that an upload shares with its pollers.
struct Upload {
    request: UploadShardRequest,
    progress: Arc<Progress>,
    polled_at: Mutex<Instant>,
    result: OnceLock<upload_shard_response::Result>,
}

/// Makes the node handle upload requests. Each backup's new upload replaces its previous one.
pub(crate) fn install(
    services: &Arc<ServiceHandle>,
    uploads: &roost_cluster::replica::Checkpoints,
) {
    let services = Arc::downgrade(services);
    let running = Mutex::new(Vec::new());
    let poll = move |request: UploadShardRequest| {
        let running: &mut Vec<(Arc<Upload>, DropGuard)> = &mut running.lock();
        let snapshot_id = |it: &UploadShardRequest| it.snapshot.as_ref().map(|it| it.snapshot_id);
        running.retain(|(upload, _)| {
            let is_other_backup = snapshot_id(&upload.request) != snapshot_id(&request);
            !upload.is_idle() && (is_other_backup || upload.request == request)
        });
        let Some((upload, _)) = running.iter().find(|(it, _)| it.request == request) else {
            running.extend(services.upgrade().map(|it| start(it, request)));
            return UploadShardResponse::default();
        };
        *upload.polled_at.lock() = Instant::now();
        UploadShardResponse {
            bytes: upload.progress.bytes(),
            result: upload.result.get().cloned(),
        }
    };
    drop(uploads.uploader.set(Box::new(poll)));
}

/// Starts an upload on its own thread, because it reads and encrypts a whole shard.
fn start(services: Arc<ServiceHandle>, request: UploadShardRequest) -> (Arc<Upload>, DropGuard) {
    let upload = Arc::new(Upload {
        request,
        progress: Arc::default(),
        polled_at: Mutex::new(Instant::now()),
        result: OnceLock::new(),
    });
    let cancel = services.context.shutdown.child_token();
    let handle = (Arc::clone(&upload), cancel.clone().drop_guard());
    let run = move || async move {
        let abandoned = async {
            while !upload.is_idle() {
                sleep(IDLE_TIMEOUT).await;
            }
        };
        let result = tokio::select! {
            result = upload.run(&services) => result,
            () = cancel.cancelled() => return,
            () = abandoned => return,
        };
        drop(upload.result.set(match result {
            Ok(shard) => upload_shard_response::Result::Shard(shard),
            Err(error) => upload_shard_response::Result::Error(to_error(&error)),
        }));
    };
    tokio::task::spawn_blocking(move || Handle::current().block_on(run()));
    handle
}

impl Upload {
    fn is_idle(&self) -> bool {
        self.polled_at.lock().elapsed() > IDLE_TIMEOUT
    }

    async fn run(&self, services: &ServiceHandle) -> anyhow::Result<ShardManifest> {
        let UploadShardRequest { snapshot, location } = self.request.clone();
        // The admin token must not let anyone write to the node's file system.
        let location = location.filter(|it| it.repository.starts_with("s3://"));
        let (snapshot, location) = snapshot.zip(location).context("invalid upload request")?;
        let secret = services.context.placement().secret.clone();
        let objects = ShardObjects::connect(&location, secret, Arc::clone(&self.progress))?;
        copy_shard(services, snapshot, &objects).await
    }
}

impl Source for ServiceHandle {
    async fn read(&self, part: Part) -> anyhow::Result<impl Stream<Item = anyhow::Result<Bytes>>> {
        let convert = |error| anyhow::Error::from(AdminError::from(ServerError::from(error)));
        let chunks = super::backup::stream_part(self, part).await;
        Ok(chunks.map_err(convert)?.map_err(convert))
    }

    fn warn(&self, error: &anyhow::Error) {
        tracing::warn!(%error, "failed to read a file for a backup; retrying");
    }
}

fn to_error(error: &anyhow::Error) -> Error {
    match error.downcast_ref().and_then(AdminError::server_error) {
        Some(error) => Error {
            retryable: error.retryable,
            ..client_errors::permanent(error.code, &error.message)
        },
        None => client_errors::permanent(
            Code::Internal,
            &format!("{error:#}; check that the node can reach the bucket, and may write to it"),
        ),
    }
}
