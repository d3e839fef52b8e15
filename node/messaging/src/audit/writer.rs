//! Group commit for the audit log: records that arrive during one sync share the next.

use roost_base::audit_log::{AuditLog, AuditRecord};
use tokio::sync::{mpsc, oneshot};

/// Maximum number of queued records, and of records per write. Further callers wait.
const RECORDS_MAX: usize = 1_024;

type QueuedRecord = (AuditRecord, oneshot::Sender<Result<(), String>>);

/// Handle to the task that writes the audit log. A hung disk blocks only one thread.
#[derive(Clone)]
pub(super) struct AuditWriter(mpsc::Sender<QueuedRecord>);

impl AuditWriter {
    /// Starts the task, which runs until the handle is dropped.
    pub(super) fn start(log: AuditLog) -> Self {
        let (sender, receiver) = mpsc::channel(RECORDS_MAX);
        tokio::spawn(run(log, receiver));
        Self(sender)
    }

    /// Waits until the record is on disk.
    ///
    /// # Errors
    /// Returns the reason if the write or the sync fails.
    pub(super) async fn append(&self, record: AuditRecord) -> Result<(), String> {
        let (reply, result) = oneshot::channel();
        // If this fails, `reply` is dropped, which is handled below.
        drop(self.0.send((record, reply)).await);
        let stopped = |_| Err("the writer has stopped".to_owned());
        result.await.unwrap_or_else(stopped)
    }
}

async fn run(mut log: AuditLog, mut receiver: mpsc::Receiver<QueuedRecord>) {
    let mut queued = Vec::new();
    while receiver.recv_many(&mut queued, RECORDS_MAX).await > 0 {
        let is_awaited = |(_, reply): &QueuedRecord| !reply.is_closed();
        let (records, replies): (Vec<_>, Vec<_>) = queued.drain(..).filter(is_awaited).unzip();
        let append = tokio::task::spawn_blocking(move || (log.append(&records), log));
        let Ok((result, returned_log)) = append.await else {
            return;
        };
        log = returned_log;
        let result = result.map_err(|error| error.to_string());
        for reply in replies {
            // Fails if the caller has timed out.
            drop(reply.send(result.clone()));
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;
    use serde_json::json;

    use super::*;

    fn record(number: usize) -> AuditRecord {
        let record = json!({ "command": "add-device", "name": number.to_string() });
        serde_json::from_value(record).expect("valid record")
    }

    #[tokio::test]
    async fn failed_write_is_reported_to_every_caller_and_later_writes_succeed() {
        const RECORDS: usize = 2 * RECORDS_MAX;
        let directory = tempfile::tempdir().expect("create directory");
        let data_dir = directory.path().join("data");
        let writer = AuditWriter::start(AuditLog::new(&data_dir));
        let append_all = || join_all((0..RECORDS).map(|number| writer.append(record(number))));
        assert!(append_all().await.iter().all(Result::is_err));

        std::fs::create_dir(&data_dir).expect("create directory");
        assert!(append_all().await.iter().all(Result::is_ok));
        let text = std::fs::read_to_string(data_dir.join("admin.log")).expect("read log");
        let records = text
            .lines()
            .map(|line| serde_json::from_str(line).expect("valid record"));
        let mut records: Vec<AuditRecord> = records.collect();
        records.sort_by_key(|record| record.name.parse::<usize>().expect("numeric name"));
        assert_eq!(records, (0..RECORDS).map(record).collect::<Vec<_>>());
    }
}
