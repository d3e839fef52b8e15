//! Row L: files. What an upload and a download cost beside nginx, which keeps one copy and does not sync it; the memory of slow
//! uploads; and what other people's messages notice of fast ones.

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
use crate::plan::Plan;
use crate::roost::Roost;
use crate::users::{self, Users};
use crate::wire::http::Http;
use crate::{procfs, progress};

const FILE_BYTES: usize = 4 << 20;
/// Transfers at the same time, each of its own user.
const TRANSFERS: Users = Users::new(40_000, 8);
/// Uploads that would take minutes.
const SLOW_UPLOADS: usize = 500;
/// Bytes that a slow upload sends at once, and the pause before the next ones: 16 KiB a second.
const SLOW_BYTES: usize = 4 << 10;
const SLOW_PAUSE: Duration = Duration::from_millis(250);

/// Servers that keep files.
pub(crate) struct Web {
    /// `host:port` each.
    pub(crate) servers: Vec<String>,
    pub(crate) pids: Vec<u32>,
    /// Whether clients log in. Those of nginx do not, and write any path.
    pub(crate) has_users: bool,
}

/// For the first figures, uploads may be as fast as the machine allows.
const UNLIMITED: &str = "[media]\nupload_bytes_per_second = 68719476736\n";

/// Starts a cluster with these settings.
async fn start(plan: &Plan, toml: &str) -> Result<(Roost, Arc<Web>)> {
    let roost = Roost::start_with(plan, plan.shards, toml).await?;
    roost.add(TRANSFERS).await?;
    let address = |url: String| url.trim_start_matches("http://").to_owned();
    let nodes = roost.cluster.nodes().iter();
    let web = Web {
        servers: nodes.map(|node| address(node.web_url())).collect(),
        pids: roost.target().pids,
        has_users: true,
    };
    Ok((roost, Arc::new(web)))
}

pub(super) async fn run(plan: &Plan) -> Result<Run> {
    let (roost, web) = start(plan, UNLIMITED).await?;
    let mut run = measure(&web, plan).await?;
    roost.stop().await?;

    let (roost, web) = start(plan, "").await?;
    progress::show("L", "slow uploads");
    let before = procfs::usage(&web.pids)?.memory_bytes;
    let mut slow = JoinSet::new();
    for number in 0..SLOW_UPLOADS {
        slow.spawn(Arc::clone(&web).upload_slowly(number));
    }
    sleep(plan.measured()).await;
    if let Some(ended) = slow.try_join_next() {
        ended??;
        bail!("a slow upload has ended");
    }
    let grown = procfs::usage(&web.pids)?
        .memory_bytes
        .saturating_sub(before);
    slow.shutdown().await;
    let kib = grown as f64 / 1024.0 / SLOW_UPLOADS as f64;
    run.add("memory of all nodes for a slow upload", "KiB", kib);
    roost.stop().await?;

    // A new cluster, because the disk still has to write what the slow uploads have left.
    let (roost, web) = start(plan, "").await?;
    for users in [fairness::SENDERS, fairness::RECEIVERS] {
        roost.add(users).await?;
    }

    let alone = fairness::measure(&roost, 0, plan).await?;
    progress::show("L", "the uploads begin");
    let (transfers, start) = (Transfers::start(&web, Kind::Upload), Instant::now());
    let beside = fairness::measure(&roost, 1, plan).await?;
    let rate = transfers.bytes() as f64 / 1e6 / start.elapsed().as_secs_f64();
    transfers.stop().await?;
    roost.stop().await?;
    let [alone_ms, beside_ms] = [alone, beside].map(|one| one.delivered.quantile_ms(0.99));
    run.add("others' delivered p99", "ms", alone_ms);
    run.add("others' delivered p99 beside uploads", "ms", beside_ms);
    run.add("rate of these uploads", "MB/s", rate);
    Ok(run)
}

/// What uploads and downloads cost.
pub(crate) async fn measure(web: &Arc<Web>, plan: &Plan) -> Result<Run> {
    let mut run = Run::default();
    for (kind, name) in [(Kind::Upload, "upload"), (Kind::Download, "download")] {
        progress::show("L", name);
        let transfers = Transfers::start(web, kind);
        sleep(plan.warm_up()).await;
        let before = (procfs::usage(&web.pids)?.cpu, transfers.bytes());
        let start = Instant::now();
        sleep(plan.measured()).await;
        let after = (procfs::usage(&web.pids)?.cpu, transfers.bytes());
        let took = start.elapsed();
        transfers.stop().await?;
        let megabytes = (after.1 - before.1) as f64 / 1e6;
        let cpu = (after.0 - before.0).as_secs_f64();
        run.add(
            format!("{name}: rate"),
            "MB/s",
            megabytes / took.as_secs_f64(),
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
enum Kind {
    Upload,
    Download,
}

/// Transfers that go on until they are stopped.
struct Transfers {
    tasks: JoinSet<Result<()>>,
    bytes: Arc<AtomicU64>,
}

impl Transfers {
    fn start(web: &Arc<Web>, kind: Kind) -> Self {
        let (mut tasks, bytes) = (JoinSet::new(), Arc::new(AtomicU64::new(0)));
        for user in TRANSFERS.iter() {
            tasks.spawn(Arc::clone(web).transfer(kind, user, Arc::clone(&bytes)));
        }
        Self { tasks, bytes }
    }

    fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    async fn stop(mut self) -> Result<()> {
        // A task ends only when it fails.
        if let Some(ended) = self.tasks.try_join_next() {
            ended??;
        }
        self.tasks.shutdown().await;
        Ok(())
    }
}

impl Web {
    async fn open(&self, number: usize) -> Result<Http> {
        Http::open(&self.servers[number % self.servers.len()]).await
    }

    async fn transfer(self: Arc<Self>, kind: Kind, user: u32, bytes: Arc<AtomicU64>) -> Result<()> {
        let mut http = self.open(user as usize).await?;
        let content = vec![0x5a; FILE_BYTES];
        let done = |count| bytes.fetch_add(count, Ordering::Relaxed);
        let (mut place, mut number) = (self.upload(&mut http, user, 0, &content).await?, 0);
        loop {
            match kind {
                Kind::Upload => {
                    number += 1;
                    // Only one of a user's files is kept.
                    let next = self.upload(&mut http, user, number, &content).await?;
                    let before = std::mem::replace(&mut place, next);
                    http.ask(&self.head("DELETE", &before, user), &[]).await?;
                    done(FILE_BYTES as u64);
                }
                Kind::Download => {
                    let response = http.ask(&self.head("GET", &place, user), &[]).await?;
                    done(response.body_bytes);
                }
            }
        }
    }

    /// Returns the new file's path.
    async fn upload(
        &self,
        http: &mut Http,
        user: u32,
        number: u32,
        content: &[u8],
    ) -> Result<String> {
        if !self.has_users {
            let place = format!("/{user}-{number}");
            http.ask(&self.head("PUT", &place, user), content).await?;
            return Ok(place);
        }
        let place = self.begin(http, user).await?;
        http.ask(&self.append(&place, user), content).await?;
        Ok(place)
    }

    async fn begin(&self, http: &mut Http, user: u32) -> Result<String> {
        let begin = self.head("POST", "/media", user);
        let begin = format!("{begin}\r\nUpload-Length: {FILE_BYTES}");
        Ok(http.ask(&begin, &[]).await?.location)
    }

    fn append(&self, place: &str, user: u32) -> String {
        let append = self.head("PATCH", place, user);
        format!("{append}\r\nUpload-Offset: 0\r\nContent-Type: application/offset+octet-stream")
    }

    fn head(&self, method: &str, place: &str, user: u32) -> String {
        let head = format!("{method} {place} HTTP/1.1");
        if !self.has_users {
            return head;
        }
        let key = STANDARD.encode(users::key(user));
        let login = format!("{}/{}:{key}", users::name(user), users::DEVICE);
        format!("{head}\r\nAuthorization: Basic {}", STANDARD.encode(login))
    }

    async fn upload_slowly(self: Arc<Self>, number: usize) -> Result<()> {
        let mut http = self.open(number).await?;
        let user = TRANSFERS.first + number as u32 % TRANSFERS.count;
        let place = self.begin(&mut http, user).await?;
        http.begin(&self.append(&place, user), FILE_BYTES).await?;
        loop {
            http.write(&[0x5a; SLOW_BYTES]).await?;
            sleep(SLOW_PAUSE).await;
        }
    }
}
