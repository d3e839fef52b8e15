//! One user sends files and another downloads them. For every accepted message, the complete file
//! must be downloadable, regardless of faults (C10). Some files are downloaded only after the last
//! fault.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use futures::StreamExt as _;
use prost::Message as _;
use rand::rngs::StdRng;
use rand::{Rng as _, RngExt as _, SeedableRng as _};
use roost_client::{
    AccountClient, AttachOptions, Client, Credentials, Error, File, Incoming, Kind, SendOptions,
    message_file,
};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::DELIVERY_TIMEOUT;
use roost_test_harness::test_cluster::Servers;

/// Maximum file size, large enough to span several blocks and several requests.
const FILE_BYTES_MAX: usize = 2 << 20;
/// Delay between files.
const SEND_INTERVAL: Duration = Duration::from_millis(500);
/// Minimum number of files. The sender does not stop before it has sent this many.
const FILES_MIN: u64 = 3;
/// One in this many files is downloaded only after the last fault.
const LATE_DOWNLOAD_RATIO: u64 = 3;
/// Caption of the last message.
const END_MARKER: &str = "end";

/// A user who sends or downloads files.
pub struct MediaUser {
    /// The device.
    pub device: Credentials,
    /// The device's account.
    pub account: AccountClient,
}

/// The two users of the media workload.
pub struct MediaWorkload {
    /// The user who sends files.
    pub sender: MediaUser,
    /// The user who downloads them.
    pub receiver: MediaUser,
    /// Seed for all random choices.
    pub seed: u64,
}

impl MediaWorkload {
    /// Sends files until `stop` is set, then waits for all downloads. Returns the number of files.
    ///
    /// # Errors
    /// Fails if a file is lost, is corrupted, or does not arrive in time.
    pub async fn run(&self, servers: &Servers, stop: watch::Receiver<bool>) -> Result<u64> {
        let directory = tempfile::tempdir()?;
        let send_task = self.send_files(servers, directory.path(), stop);
        let download_task = self.download_files(servers, directory.path());
        let (sent_count, downloaded_count) = futures::try_join!(send_task, download_task)?;
        ensure!(
            sent_count == downloaded_count,
            "only {downloaded_count} of {sent_count} files arrived"
        );
        Ok(sent_count)
    }

    async fn send_files(
        &self,
        servers: &Servers,
        directory: &Path,
        stop: watch::Receiver<bool>,
    ) -> Result<u64> {
        let path = directory.join("video.mp4");
        let to = &*self.receiver.device.user;
        let client = Client::connect(servers.options(&self.sender.device))?;
        let mut rng = StdRng::seed_from_u64(self.seed);
        for sent_count in 1.. {
            let is_last = *stop.borrow() && sent_count >= FILES_MIN;
            // Most files are small, so that the late ones do not fill the disks.
            let bytes_max = FILE_BYTES_MAX >> rng.random_range(0..8);
            let mut content = vec![0; rng.random_range(1..=bytes_max)];
            rng.fill_bytes(&mut content);
            std::fs::write(&path, content)?;
            let upload =
                retry_transfer(async || self.sender.account.upload(&path, to, |_, _| ()).await);
            let mut file = upload.await.context("an upload failed")?;
            if is_last {
                file.caption = END_MARKER.to_owned();
            }
            let options = SendOptions::default().kind(Kind::File);
            let request = client.send(to, file.encode_to_vec(), options);
            let response = timeout(DELIVERY_TIMEOUT, async { request.await?.await }).await;
            let response = response.context("a message with a file was not accepted in time")??;
            ensure!(response.error.is_none(), "rejected: {:?}", response.error);
            if is_last {
                client.close().await;
                return Ok(sent_count);
            }
            // Send the first files without delay, so that they overlap the faults of a short run.
            if sent_count >= FILES_MIN {
                sleep(SEND_INTERVAL).await;
            }
        }
        bail!("too many files")
    }

    async fn download_files(&self, servers: &Servers, directory: &Path) -> Result<u64> {
        let options = servers.options(&self.receiver.device);
        let client = Client::connect(options.attach(AttachOptions::default()))?;
        let mut entries = client.entries();
        let mut received_count = 0_u64;
        let mut late_files = Vec::new();
        let mut is_last = false;
        while !is_last {
            let incoming = timeout(DELIVERY_TIMEOUT * 2, entries.next()).await;
            let incoming = incoming.context("a message with a file did not arrive")?;
            let incoming = incoming.context("a client stopped unexpectedly")?;
            if let Incoming::Delivery(delivery) = &incoming {
                let file = message_file(&delivery.envelope)
                    .context("the message does not contain a file")?;
                is_last = file.caption == END_MARKER;
                if received_count.is_multiple_of(LATE_DOWNLOAD_RATIO) {
                    late_files.push(file);
                } else {
                    self.download(&file, directory).await?;
                }
                received_count += 1;
            }
            client.ack(incoming.cursor());
            if is_last {
                client.acked(incoming.cursor()).await?;
            }
        }
        client.close().await;
        for file in &late_files {
            self.download(file, directory)
                .await
                .context("after the last fault")?;
        }
        Ok(received_count)
    }

    /// Downloads a file, which also verifies its SHA-256 and releases it.
    async fn download(&self, file: &File, directory: &Path) -> Result<()> {
        let account = &self.receiver.account;
        let from = &self.sender.device.user;
        let path =
            retry_transfer(async || account.download(from, file, directory, |_, _| ()).await);
        let path = path
            .await
            .context("failed to download the file of an accepted message")?;
        Ok(std::fs::remove_file(path)?)
    }
}

/// Retries a transfer while no server is reachable or the rejection is retryable.
async fn retry_transfer<T>(mut transfer: impl AsyncFnMut() -> Result<T, Error>) -> Result<T> {
    let start = Instant::now();
    loop {
        let is_transient = |error: &Error| match error {
            Error::Unreachable(_) => true,
            Error::Rejected(rejection) => rejection.retryable,
            _ => false,
        };
        match transfer().await {
            Err(error) if is_transient(&error) && start.elapsed() < DELIVERY_TIMEOUT => {}
            result => return Ok(result?),
        }
    }
}
