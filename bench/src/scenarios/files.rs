//! The files scenario. It measures the cost of uploads and downloads compared with nginx (which
//! stores one copy and does not sync it), the memory used by slow uploads, and the effect of fast
//! uploads on other users' messages.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Result, bail};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::fairness;
use crate::measurements::Run;
use crate::roost::Roost;
use crate::scenario_options::ScenarioOptions;
use crate::users::{self, Users};
use crate::wire::http::HttpClient;
use crate::{procfs, progress};

const FILE_BYTES: usize = 4 << 20;
/// One user per concurrent transfer.
const TRANSFER_USERS: Users = Users::new(40_000, 8);
/// Number of slow uploads, each of which would take minutes.
const SLOW_UPLOADS: usize = 500;
/// Chunk size and interval of a slow upload, which gives 16 KiB/s.
const SLOW_CHUNK_BYTES: usize = 4 << 10;
const SLOW_CHUNK_INTERVAL: Duration = Duration::from_millis(250);

/// The file servers under test.
pub(crate) struct FileServers {
    /// Server addresses as `host:port`.
    pub(crate) servers: Vec<String>,
    pub(crate) pids: Vec<u32>,
    /// Whether clients must log in. With nginx, they can write to any path without logging in.
    pub(crate) requires_login: bool,
}

/// Lifts the upload rate limit for the throughput measurements.
pub(super) const NO_UPLOAD_RATE_LIMIT: &str = "[media]\nupload_bytes_per_second = 68719476736\n";

/// Starts a cluster with the given settings.
pub(super) async fn start(
    options: &ScenarioOptions,
    toml: &str,
) -> Result<(Roost, Arc<FileServers>)> {
    let roost = Roost::start_with(options, options.shards, toml).await?;
    roost.add_users(TRANSFER_USERS).await?;
    let file_servers = FileServers::of(&roost);
    Ok((roost, Arc::new(file_servers)))
}

pub(super) async fn run(options: &ScenarioOptions) -> Result<Run> {
    let (roost, file_servers) = start(options, NO_UPLOAD_RATE_LIMIT).await?;
    let mut run = measure(&file_servers, options).await?;
    roost.stop().await?;

    let (roost, file_servers) = start(options, "").await?;
    progress::log("files", "starting the slow uploads");
    let before = procfs::usage(&file_servers.pids)?.memory_bytes;
    let mut slow_uploads = JoinSet::new();
    for number in 0..SLOW_UPLOADS {
        slow_uploads.spawn(Arc::clone(&file_servers).upload_slowly(number));
    }
    sleep(options.measurement_duration()).await;
    if let Some(result) = slow_uploads.try_join_next() {
        result??;
        bail!("a slow upload finished unexpectedly");
    }
    let growth = procfs::usage(&file_servers.pids)?
        .memory_bytes
        .saturating_sub(before);
    slow_uploads.shutdown().await;
    let kib = growth as f64 / 1024.0 / SLOW_UPLOADS as f64;
    run.add("memory per slow upload, all nodes", "KiB", kib);
    roost.stop().await?;

    // Use a new cluster, because data from the slow uploads is still being written back to disk.
    let (roost, file_servers) = start(options, "").await?;
    for users in [fairness::SENDERS, fairness::RECEIVERS] {
        roost.add_users(users).await?;
    }

    let quiet_outcome = fairness::measure(&roost, 0, options).await?;
    progress::log("files", "starting the uploads");
    let transfers = Transfers::start(&file_servers, TransferKind::Upload);
    let start = Instant::now();
    let loaded_outcome = fairness::measure(&roost, 1, options).await?;
    let rate = transfers.bytes() as f64 / 1e6 / start.elapsed().as_secs_f64();
    transfers.stop().await?;
    roost.stop().await?;
    let [quiet_ms, loaded_ms] =
        [quiet_outcome, loaded_outcome].map(|outcome| outcome.delivered.quantile_ms(0.99));
    run.add("p99 delivery latency of other users", "ms", quiet_ms);
    run.add(
        "p99 delivery latency of other users during uploads",
        "ms",
        loaded_ms,
    );
    run.add("rate of concurrent uploads", "MB/s", rate);
    Ok(run)
}

/// Measures the cost of uploads and downloads.
pub(crate) async fn measure(
    file_servers: &Arc<FileServers>,
    options: &ScenarioOptions,
) -> Result<Run> {
    let mut run = Run::default();
    for (kind, name) in [
        (TransferKind::Upload, "upload"),
        (TransferKind::Download, "download"),
    ] {
        progress::log("files", name);
        let transfers = Transfers::start(file_servers, kind);
        sleep(options.warm_up()).await;
        let before = (procfs::usage(&file_servers.pids)?.cpu, transfers.bytes());
        let start = Instant::now();
        sleep(options.measurement_duration()).await;
        let after = (procfs::usage(&file_servers.pids)?.cpu, transfers.bytes());
        let elapsed = start.elapsed();
        transfers.stop().await?;
        let megabytes = (after.1 - before.1) as f64 / 1e6;
        let cpu = (after.0 - before.0).as_secs_f64();
        run.add(
            format!("{name}: rate"),
            "MB/s",
            megabytes / elapsed.as_secs_f64(),
        );
        run.add(
            format!("{name}: per server CPU-second"),
            "MB/CPU-s",
            megabytes / cpu.max(0.01),
        );
    }
    Ok(run)
}

#[derive(Clone, Copy)]
enum TransferKind {
    Upload,
    Download,
}

/// Transfers that repeat until they are stopped.
struct Transfers {
    tasks: JoinSet<Result<()>>,
    bytes: Arc<AtomicU64>,
}

impl Transfers {
    fn start(file_servers: &Arc<FileServers>, kind: TransferKind) -> Self {
        let mut tasks = JoinSet::new();
        let bytes = Arc::new(AtomicU64::new(0));
        for user in TRANSFER_USERS.iter() {
            tasks.spawn(Arc::clone(file_servers).transfer(kind, user, Arc::clone(&bytes)));
        }
        Self { tasks, bytes }
    }

    fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    async fn stop(mut self) -> Result<()> {
        // A task exits only on failure.
        if let Some(result) = self.tasks.try_join_next() {
            result??;
        }
        self.tasks.shutdown().await;
        Ok(())
    }
}

impl FileServers {
    pub(super) fn of(roost: &Roost) -> Self {
        let address = |url: String| url.trim_start_matches("http://").to_owned();
        let nodes = roost.cluster.nodes().iter();
        Self {
            servers: nodes.map(|node| address(node.web_url())).collect(),
            pids: roost.target().pids,
            requires_login: true,
        }
    }

    pub(super) async fn open(&self, number: usize) -> Result<HttpClient> {
        HttpClient::open(&self.servers[number % self.servers.len()]).await
    }

    async fn transfer(
        self: Arc<Self>,
        kind: TransferKind,
        user: u32,
        bytes: Arc<AtomicU64>,
    ) -> Result<()> {
        let mut http = self.open(user as usize).await?;
        let content = vec![0x5a; FILE_BYTES];
        let record_bytes = |count| bytes.fetch_add(count, Ordering::Relaxed);
        let mut path = self.upload(&mut http, user, 0, &content).await?;
        let mut number = 0;
        loop {
            match kind {
                TransferKind::Upload => {
                    number += 1;
                    // Keep only one file per user.
                    let next = self.upload(&mut http, user, number, &content).await?;
                    let previous = std::mem::replace(&mut path, next);
                    http.request(&self.request_head("DELETE", &previous, user), &[])
                        .await?;
                    record_bytes(FILE_BYTES as u64);
                }
                TransferKind::Download => {
                    let response = http
                        .request(&self.request_head("GET", &path, user), &[])
                        .await?;
                    record_bytes(response.body_bytes);
                }
            }
        }
    }

    /// Uploads a file and returns its path.
    pub(super) async fn upload(
        &self,
        http: &mut HttpClient,
        user: u32,
        number: u32,
        content: &[u8],
    ) -> Result<String> {
        if !self.requires_login {
            let path = format!("/{user}-{number}");
            http.request(&self.request_head("PUT", &path, user), content)
                .await?;
            return Ok(path);
        }
        let path = self.create_upload(http, user, content.len()).await?;
        http.request(&self.patch_request_head(&path, user), content)
            .await?;
        Ok(path)
    }

    async fn create_upload(
        &self,
        http: &mut HttpClient,
        user: u32,
        bytes: usize,
    ) -> Result<String> {
        let head = self.request_head("POST", "/media", user);
        let head = format!("{head}\r\nUpload-Length: {bytes}");
        Ok(http.request(&head, &[]).await?.location)
    }

    fn patch_request_head(&self, path: &str, user: u32) -> String {
        let append = self.request_head("PATCH", path, user);
        format!("{append}\r\nUpload-Offset: 0\r\nContent-Type: application/offset+octet-stream")
    }

    pub(super) fn request_head(&self, method: &str, path: &str, user: u32) -> String {
        let head = format!("{method} {path} HTTP/1.1");
        if !self.requires_login {
            return head;
        }
        let key = STANDARD.encode(users::key(user));
        let login = format!("{}/{}:{key}", users::name(user), users::DEVICE);
        format!("{head}\r\nAuthorization: Basic {}", STANDARD.encode(login))
    }

    async fn upload_slowly(self: Arc<Self>, number: usize) -> Result<()> {
        let mut http = self.open(number).await?;
        let user = TRANSFER_USERS.first + number as u32 % TRANSFER_USERS.count;
        let path = self.create_upload(&mut http, user, FILE_BYTES).await?;
        http.begin_request(&self.patch_request_head(&path, user), FILE_BYTES)
            .await?;
        loop {
            http.write(&[0x5a; SLOW_CHUNK_BYTES]).await?;
            sleep(SLOW_CHUNK_INTERVAL).await;
        }
    }
}
