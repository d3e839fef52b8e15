//! Detects the end of a backlog, which the protocol does not mark.
//!
//! Silence alone could be a large frame on a slow network, so it is followed by a ping, whose pong
//! would arrive after that frame.

use std::time::Duration;

use prost::Message as _;
use roost_api::v1::Ping;
use roost_api::v1::server_frame::Frame;

/// Time that the server gets to push more entries before the ping.
const PROBE_DELAY: Duration = Duration::from_secs(1);
/// Entries of this total size, a quarter of the window, may be part of a backlog.
const BACKLOG_BYTES_MIN: usize = 32 << 10;
/// A frame with this many entries may be part of a backlog.
const BACKLOG_ENTRIES_MIN: usize = 16;
/// Smaller amounts restart the probe only this many times, so that steady traffic cannot delay a
/// sync forever.
const SMALL_FRAMES_MAX: u32 = 3;

/// The probe of one connection. Times are uptimes.
#[derive(Default)]
pub(super) struct BacklogProbe {
    state: State,
    /// Number of frames with entries since the last sign of a backlog.
    small_frames: u32,
    /// Total size of those frames.
    small_bytes: usize,
}

#[derive(Clone, Copy, Default, PartialEq)]
enum State {
    #[default]
    Needed,
    DueAt(Duration),
    Sent(u64),
    Answered,
}

impl BacklogProbe {
    pub(super) fn observe(&mut self, frame: &Frame) {
        if let Frame::Entries(entries) = frame {
            self.small_frames += 1;
            self.small_bytes += entries.encoded_len();
            if self.small_bytes >= BACKLOG_BYTES_MIN || entries.entries.len() >= BACKLOG_ENTRIES_MIN
            {
                *self = Self::default();
            } else if self.small_frames <= SMALL_FRAMES_MAX {
                self.state = State::Needed;
            }
        } else if matches!(frame, Frame::Pong(pong) if self.state == State::Sent(pong.nonce)) {
            *self = Self {
                state: State::Answered,
                ..Self::default()
            };
        }
    }

    /// Starts the delay, and returns the ping to send once it has elapsed.
    pub(super) fn advance(&mut self, now: Duration) -> Option<Ping> {
        if self.state == State::Needed {
            self.state = State::DueAt(now + PROBE_DELAY);
        }
        self.due_at().filter(|time| *time <= now)?;
        let nonce = rand::random();
        self.state = State::Sent(nonce);
        Some(Ping { nonce })
    }

    /// Returns the time at which to call [`advance`](Self::advance) again.
    pub(super) fn due_at(&self) -> Option<Duration> {
        match self.state {
            State::DueAt(time) => Some(time),
            State::Needed | State::Sent(_) | State::Answered => None,
        }
    }

    pub(super) fn is_answered(&self) -> bool {
        self.state == State::Answered
    }
}

#[cfg(test)]
mod tests {
    use roost_api::v1::{Entries, Entry, Envelope, Pong};

    use super::*;

    /// Whether the probe is answered while frames of this shape keep arriving, two per
    /// [`PROBE_DELAY`] and one ahead of each pong.
    fn is_answered_during(entry_count: usize, body_bytes: usize) -> bool {
        let entry = Entry {
            seq: 1,
            envelope: Some(Envelope {
                body: vec![0; body_bytes].into(),
                ..Envelope::default()
            }),
        };
        let frame = Frame::Entries(Entries {
            entries: vec![entry; entry_count],
            ..Entries::default()
        });
        let mut probe = BacklogProbe::default();
        (0..100).any(|step| {
            let ping = probe.advance(PROBE_DELAY / 2 * step);
            probe.observe(&frame);
            if let Some(Ping { nonce }) = ping {
                probe.observe(&Frame::Pong(Pong { nonce }));
            }
            probe.is_answered()
        })
    }

    #[test]
    fn steady_traffic_does_not_delay_a_sync_forever() {
        assert!(is_answered_during(1, 100));
    }

    #[test]
    fn sync_waits_for_as_long_as_a_backlog_arrives() {
        assert!(!is_answered_during(BACKLOG_ENTRIES_MIN, 1));
        assert!(!is_answered_during(1, BACKLOG_BYTES_MIN));
        assert!(!is_answered_during(1, BACKLOG_BYTES_MIN / 2));
    }
}
