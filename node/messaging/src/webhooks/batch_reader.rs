//! Reads the messages of a webhook call from the service account's queue.

use roost_base::ids::UserRef;
use roost_state::shard::read::Reader;
use roost_state::storage;

use super::backlog::{Call, Progress};
use super::payload::{self, Batch};

/// Maximum total size of the message bodies in one webhook call, in bytes. A larger message gets a
/// call of its own.
const BATCH_BYTES_MAX: usize = 64 * 1024;
/// Maximum number of entries that are read for one webhook call, including those of other chats.
const READS_MAX: usize = 512;

/// Returns the messages for a call, and the progress to report if the call succeeds. The batch is
/// empty if the messages have expired. Returns `None` if this replica has not applied them yet.
pub(super) fn read_batch(
    reader: &Reader<'_>,
    service: &str,
    call: &Call,
) -> Result<Option<(Batch, Progress)>, storage::Error> {
    let mut envelopes = Vec::new();
    let mut last_message = None;
    let mut next_seq = 0;
    let mut bytes = 0;
    for _ in 0..READS_MAX {
        let Some(range) = call.seqs.iter().find(|range| range.end > next_seq) else {
            break;
        };
        let mut slice = reader.entries(
            UserRef::new(service),
            next_seq.max(range.start),
            1,
            u64::MAX,
        )?;
        let Some((seq, entry)) = slice.entries.pop().filter(|(seq, _)| *seq < range.end) else {
            if slice.next_seq < range.end {
                return Ok(None);
            }
            next_seq = range.end;
            continue;
        };
        let envelope = entry.envelope.unwrap_or_default();
        if payload::chat_id(&envelope).as_deref() == Some(&call.chat) {
            bytes += envelope.body.len();
            let is_full = envelopes.len() == call.messages_max || bytes > BATCH_BYTES_MAX;
            if is_full && !envelopes.is_empty() {
                break;
            }
            // Events have no sender who could get a read receipt.
            last_message = (!envelope.from.is_empty()).then_some((seq, envelope.message_ref));
            envelopes.push(envelope);
        }
        next_seq = seq + 1;
    }
    let chat = call.chat.clone();
    let progress = Progress {
        next_seq,
        last_message,
    };
    Ok(Some((Batch { chat, envelopes }, progress)))
}
