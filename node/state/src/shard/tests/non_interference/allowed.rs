//! The differences that an observer is allowed to see. The security guide lists them too.
//!
//! The histories avoid these:
//!
//! - Queues and quotas that are full.
//! - Whether an account exists, and its incarnation.
//! - Data that the victim publishes. A blocked user sees it as hidden.
//! - Whether the victim has accepted the sender.
//! - The delivery and reading of the observer's visible messages, and of all their group messages.
//! - Wall-clock timing, such as the order in which the leader handles overdue queues.
//! - A blocked user's group invitation, which is declined.
//! - For a new owner: group memberships, undelivered incoming messages, and the choices that other
//!   users have made about the number.
//!
//! [`Role`] removes the others from the observations. Nothing else may do so.

use prost::Message as _;
use roost_proto::admin::ExportedRow;
use roost_proto::storage::outcome::Outcome;
use roost_proto::v1::{Envelope, Kind, Notice, Receipt, notice};
use serde_json::{Map, Value};

/// Fields of an export that count devices, entries or receipts.
const EXPORTED_COUNTERS: [&str; 6] = [
    "device",
    "seq",
    "cursor_seq",
    "receipt_revision",
    "queued_entries",
    "queued_bytes",
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    /// Must not see any difference.
    User,
    /// An app's backend, which is told whether it is blocked.
    Backend { is_blocked: bool },
    /// The next owner of a number, whose counters continue from the former owner's: queue seqs and
    /// gaps, device numbers, revisions, queue totals and the lookup budget.
    NewOwner { first_device: u32 },
}

impl Role {
    pub(super) fn sees_gaps(self) -> bool {
        !matches!(self, Self::NewOwner { .. })
    }

    pub(super) fn counter(self, value: u64) -> u64 {
        if self.sees_gaps() { value } else { 0 }
    }

    pub(super) fn device(self, device: u32) -> i64 {
        match self {
            Self::NewOwner { first_device } => i64::from(device) - i64::from(first_device),
            Self::User | Self::Backend { .. } => device.into(),
        }
    }

    pub(super) fn outcome(self, mut outcome: Outcome) -> Outcome {
        match (self, &mut outcome) {
            (Self::NewOwner { .. }, Outcome::Ack(ack)) => ack.cursor = None,
            (Self::NewOwner { .. }, Outcome::Device(added)) => added.device = 0,
            (Self::Backend { is_blocked: true }, Outcome::Send(send)) => {
                for response in &mut send.responses {
                    response.is_blocked = false;
                }
            }
            _ => {}
        }
        outcome
    }

    pub(super) fn receipt(self, receipt: Receipt) -> Receipt {
        Receipt {
            revision: self.counter(receipt.revision),
            ..receipt
        }
    }

    /// Returns the seq and the envelope of one of `user`'s entries, and its notice if it has one.
    pub(super) fn entry(
        self,
        user: &str,
        seq: u64,
        mut envelope: Envelope,
    ) -> (u64, Envelope, Notice) {
        let mut notice = Notice::default();
        if envelope.kind() == Kind::Notice {
            notice = Notice::decode(std::mem::take(&mut envelope.body)).unwrap();
        }
        if let Self::NewOwner { .. } = self {
            if envelope.from == user {
                envelope.device = 0;
            }
            match &mut notice.notice {
                Some(notice::Notice::DeviceAdded(it) | notice::Notice::DeviceRemoved(it)) => {
                    it.device = 0;
                }
                Some(notice::Notice::LockChanged(it)) => it.device = 0,
                Some(notice::Notice::Read(it)) => it.up_to = None,
                _ => {}
            }
        }
        (self.counter(seq), envelope, notice)
    }

    pub(super) fn exported_row(self, row: ExportedRow) -> Option<String> {
        let mut fields: Map<String, Value> = serde_json::from_str(&row.json).unwrap();
        if let Self::NewOwner { .. } = self {
            if row.kind == "former_device" {
                return None;
            }
            if let Some(Value::Array(targets)) = fields.get_mut("push_targets") {
                targets.iter_mut().for_each(|it| it["device"] = Value::Null);
            }
            if ["account", "device", "message"].contains(&row.kind.as_str()) {
                fields.retain(|name, _| !EXPORTED_COUNTERS.contains(&name.as_str()));
            }
            // The body of a notice is encoded with its counters. `entry` compares it.
            if fields.get("id").is_some_and(|id| id == "") {
                fields.remove("body_base64");
            }
        }
        Some(format!("{} {}", row.kind, Value::Object(fields)))
    }
}
