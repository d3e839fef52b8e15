//! Verifies that delivered bodies leave all files within the purge deadline (contract C5).
//!
//! Each marked body stays queued for one deadline, so that it reaches the table files. A scan must
//! then find it on every node, which proves that the scan works. It is then delivered, and the scan
//! one deadline later must not find it. Compression leaves random bodies unchanged.

use std::collections::{BTreeSet, HashMap};
use std::fs;
use std::io::{ErrorKind, Read as _};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use roost_client::wire::v1::client_frame::Frame as Request;
use roost_client::wire::v1::server_frame::Frame;
use roost_client::wire::v1::{Ack, Cursor, Entry, Send};

use super::guests::HOST;
use super::single_send::{RESPONSE_TIMEOUT, open_session, send};
use crate::measurements::Run;
use crate::progress;
use crate::roost::{Roost, list_files};
use crate::users::{self, Users};
use crate::workload::random_body;

const RECIPIENTS: Users = Users::new(HOST + 1, 8);
const BODY_BYTES: usize = 256;
const WORD_BYTES: usize = 8;
/// Distance between the words that a scan reads. Every word of a body is a marker, so the scan
/// finds any fragment of at least `STRIDE_BYTES + WORD_BYTES - 1` bytes.
const STRIDE_BYTES: usize = 64;
/// Maximum number of times that one scan lists a directory whose files keep being replaced.
const LISTINGS_MAX: u32 = 100;

/// Scans all nodes `scans` times, one deadline apart.
pub(super) async fn verify(roost: &Roost, deadline: Duration, scans: u32) -> Result<Run> {
    roost.add_users(RECIPIENTS).await?;
    let mut run = Run::default();
    let mut bodies = Vec::new();
    let mut queued = Vec::new();
    let mut delivered = 0;
    let mut late_bodies = BTreeSet::<usize>::new();
    for _ in 0..scans {
        let deliveries = queued
            .drain(..)
            .map(|(user, message_ref)| deliver(roost, user, message_ref));
        let deliveries = futures::future::try_join_all(deliveries);
        tokio::time::timeout(RESPONSE_TIMEOUT, deliveries)
            .await
            .context("a marked body did not arrive")??;
        let deadline_passed = tokio::time::sleep(deadline);
        delivered = bodies.len();
        for user in RECIPIENTS.iter() {
            let body = Bytes::from(random_body(BODY_BYTES));
            bodies.push(body.clone());
            let message = Send {
                to: users::name(user),
                body,
                ..Send::default()
            };
            queued.push((user, send(roost, HOST, message).await?));
        }
        deadline_passed.await;
        for node in roost.cluster.nodes() {
            let directory = node.data_dir();
            let bodies = bodies.clone();
            let mut late = tokio::task::spawn_blocking(move || scan(&directory, &bodies)).await??;
            let found = late.split_off(&delivered).len();
            if found < queued.len() || !late.is_empty() {
                let failure = format!(
                    "C5: {} holds {} bodies past the deadline, and {found} of {} queued ones",
                    node.name(),
                    late.len(),
                    queued.len()
                );
                progress::log("soak", &failure);
                run.fail(failure);
            }
            late_bodies.extend(late);
        }
    }
    run.add("marked bodies delivered", "messages", delivered as f64);
    run.add(
        "marked bodies on disk after the deadline",
        "messages",
        late_bodies.len() as f64,
    );
    Ok(run)
}

/// Receives the message with this ref, and returns once its ack is committed.
async fn deliver(roost: &Roost, user: u32, message_ref: Cursor) -> Result<()> {
    let mut session = open_session(roost, user, true).await?;
    let mut cursor = None;
    loop {
        match session.next().await? {
            Frame::Entries(frame) => {
                let ref_of = |entry: &Entry| entry.envelope.as_ref()?.message_ref;
                let mut entries = frame.entries.iter();
                let Some(entry) = entries.find(|entry| ref_of(entry) == Some(message_ref)) else {
                    continue;
                };
                cursor = Some(Cursor {
                    incarnation: frame.incarnation,
                    seq: entry.seq,
                });
            }
            Frame::Ack(response) => match response.error {
                None => return Ok(()),
                Some(error) => ensure!(error.retryable, "an ack was rejected: {error:?}"),
            },
            other => bail!("unexpected frame: {other:?}"),
        }
        session.send(Request::Ack(Ack {
            cursor,
            unreadable: Vec::new(),
        }));
    }
}

/// Returns the indexes of the bodies of which a fragment is in a file under `directory`.
fn scan(directory: &Path, bodies: &[Bytes]) -> Result<BTreeSet<usize>> {
    let mut markers = HashMap::new();
    for (index, body) in bodies.iter().enumerate() {
        markers.extend(body.windows(WORD_BYTES).map(|word| (word, index)));
    }
    let mut found = BTreeSet::new();
    for content in read_files(directory)? {
        let words = content.windows(WORD_BYTES).step_by(STRIDE_BYTES);
        found.extend(words.filter_map(|word| markers.get(word)));
    }
    Ok(found)
}

/// Reads all files. It opens them first, so that a compaction cannot move rows past the scan.
fn read_files(directory: &Path) -> Result<Vec<Vec<u8>>> {
    let read = |mut file: fs::File| {
        let mut content = Vec::new();
        file.read_to_end(&mut content)?;
        Ok(content)
    };
    for _ in 0..LISTINGS_MAX {
        match list_files(directory)?
            .keys()
            .map(fs::File::open)
            .collect::<Result<Vec<_>, _>>()
        {
            Ok(files) => return files.into_iter().map(read).collect(),
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => return Err(error.into()),
        }
    }
    bail!(
        "the files in {} change too quickly to be scanned",
        directory.display()
    )
}
