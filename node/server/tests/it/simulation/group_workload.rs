//! A group workload that runs under the same faults as the other clients: three users write to the
//! group while a fourth repeatedly joins and leaves.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use rand::RngExt as _;
use rand::rngs::StdRng;
use roost_base::ids::{ShardId, UserId};
use roost_checker::group::{Group, Log};
use roost_proto::storage::change_group::Action;
use roost_proto::storage::{ChangeGroup, GroupEdit, command};
use roost_proto::v1::{
    Ack, Attach, Cursor, Entries, Hello, Kind, Ping, Send, SendResponse, Status, client_frame,
    server_frame,
};
use tokio::time::{Instant, sleep, sleep_until};

use super::client::{self, Account, ClientConnection, to_message_ref};
use super::scenario_driver::Scenario;

/// The group's users. The last one is the guest, who repeatedly joins and leaves.
pub(super) const MEMBERS: [&str; 4] = [
    "+4915100000011",
    "+4915100000012",
    "+4915100000013",
    "+4915100000014",
];
const GROUP: &str = "group.simulated";
/// Body of the final message from each of the first two writers. A single marker would not be
/// enough, because users do not receive their own messages.
const END_MARKER: &[u8] = b"end";
/// Timeout after which a group change is retried.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(5);
/// Time after which a session is abandoned if a pending send has not received a response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(6);
/// Interval for polling the other participants' progress.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The group and its members.
pub(super) struct GroupWorkload<'a> {
    scenario: &'a Scenario,
    members: Vec<Account>,
    group: Group,
    /// Number of writers with messages left to send, plus one while the guest is still joining and
    /// leaving.
    active_count: Cell<usize>,
    /// Number of messages that each writer sends.
    messages_per_writer: usize,
    /// Number of messages sent so far, including resends.
    pub(super) sent_count: Cell<usize>,
}

impl<'a> GroupWorkload<'a> {
    /// Creates the group. All nodes must be running.
    pub(super) async fn new(scenario: &'a Scenario, messages: usize) -> Self {
        let members = scenario.group_members.clone();
        let users = MEMBERS.map(str::to_owned);
        let workload = Self {
            scenario,
            active_count: Cell::new(members.len()),
            members,
            group: Group {
                address: GROUP.to_owned(),
                writers: users[..3].to_vec(),
                guest: users[3].clone(),
            },
            messages_per_writer: messages,
            sent_count: Cell::new(0),
        };
        let create = Action::Create(GroupEdit {
            name: "simulated".to_owned(),
            add: users[1..3].to_vec(),
            ..GroupEdit::default()
        });
        assert!(
            workload.propose(0, create).await,
            "failed to create the group"
        );
        workload
    }

    /// Returns the shards of the group and of its writers.
    pub(super) fn shards(&self) -> Vec<ShardId> {
        let router = self
            .scenario
            .cluster
            .router(0)
            .expect("the node is running");
        let users = [&self.group.address].into_iter().chain(&self.group.writers);
        let shard =
            |user: &String| router.shard_of(&UserId::parse(user).expect("the user id is valid"));
        users.map(shard).collect()
    }

    /// Runs all participants, then compares what they received.
    pub(super) async fn run(&self) {
        let members = self.members.iter().zip(0u64..);
        let members = members.map(|(account, number)| self.run_member(account, number));
        let (members, ()) = futures::join!(join_all(members), self.toggle_guest());
        let mut sent = BTreeMap::new();
        let mut logs = Vec::new();
        for participant in members {
            sent.extend(participant.accepted_ids);
            logs.push(participant.log);
        }
        let guest = logs.pop().expect("the guest is last");
        match self.group.check(&sent, &logs, &guest) {
            Ok(_) if self.scenario.is_past_deadline() => {
                self.report_violation("the members did not receive all messages")
            }
            Ok(changes) => {
                self.scenario
                    .count_events("group message", sent.len() as u64);
                self.scenario
                    .count_events("membership change", changes as u64);
            }
            Err(error) => self.report_violation(&error.to_string()),
        }
    }

    fn report_violation(&self, description: &str) {
        self.scenario
            .report_violation(format!("{GROUP}: {description}"));
    }

    async fn run_member(&self, account: &'a Account, number: u64) -> Participant<'_> {
        let is_writer = account.device.user != self.group.guest;
        let mut participant = Participant {
            workload: self,
            account,
            rng: self.scenario.rng(3, number),
            log: Log::default(),
            accepted_ids: BTreeMap::new(),
            cursor: None,
            remaining: if is_writer {
                self.messages_per_writer
            } else {
                0
            },
            pending: None,
            must_send_end: number < 2,
            pending_end_markers: if number < 2 { 1 } else { 2 },
        };
        while !participant.is_done() && !self.scenario.is_past_deadline() {
            participant.run_session().await;
            let offline_ms = participant.rng.random_range(0..2_000);
            sleep(Duration::from_millis(offline_ms)).await;
        }
        participant
    }

    /// Repeatedly adds and removes the guest while the writers are sending. The guest ends up as a
    /// member.
    async fn toggle_guest(&self) {
        let mut rng = self.scenario.rng(4, 0);
        let mut is_member = false;
        while !self.scenario.is_past_deadline() && (self.active_count.get() > 1 || !is_member) {
            is_member = !is_member;
            let guest = vec![self.group.guest.clone()];
            let (add, remove) = if is_member {
                (guest, Vec::new())
            } else {
                (Vec::new(), guest)
            };
            let change = Action::Edit(GroupEdit {
                add,
                remove,
                ..GroupEdit::default()
            });
            while !self.scenario.is_past_deadline() {
                let node = self.scenario.pick_node(&mut rng);
                if self.propose(node, change.clone()).await {
                    break;
                }
                sleep(POLL_INTERVAL).await;
            }
            sleep(Duration::from_millis(rng.random_range(200..4_000))).await;
        }
        self.active_count.set(self.active_count.get() - 1);
    }

    /// Proposes a change, and returns whether the group applied it.
    async fn propose(&self, node: usize, action: Action) -> bool {
        let Some(router) = self.scenario.cluster.router(node) else {
            return false;
        };
        let group = UserId::parse(GROUP).expect("the group id is valid");
        let command = command::Command::ChangeGroup(ChangeGroup {
            group: GROUP.to_owned(),
            requester: MEMBERS[0].to_owned(),
            action: Some(action),
        });
        let proposal = router.propose(router.shard_of(&group), command, CHANGE_TIMEOUT);
        proposal.await.is_ok()
    }
}

/// A member with one device, which receives and sends on the same session.
struct Participant<'a> {
    workload: &'a GroupWorkload<'a>,
    account: &'a Account,
    rng: StdRng,
    log: Log,
    /// Ids of this member's accepted messages, by seq.
    accepted_ids: BTreeMap<u64, String>,
    /// Cursor of the last entry received, across all sessions.
    cursor: Option<Cursor>,
    /// Number of messages left to send.
    remaining: usize,
    /// The message awaiting a response. It is resent with the same id.
    pending: Option<Send>,
    /// Whether this member has yet to send the end marker.
    must_send_end: bool,
    /// Number of end markers still expected from other members.
    pending_end_markers: usize,
}

impl Participant<'_> {
    fn is_done(&self) -> bool {
        self.remaining == 0
            && self.pending.is_none()
            && !self.must_send_end
            && self.pending_end_markers == 0
    }

    async fn run_session(&mut self) {
        let hello = Hello {
            attach: Some(Attach {
                cursor: self.cursor,
                on_first_frame: true,
                ..Attach::default()
            }),
            ..Hello::default()
        };
        let scenario = self.workload.scenario;
        let node = scenario.pick_node(&mut self.rng);
        let Some((mut conn, welcome)) = client::connect(scenario, node, self.account, hello).await
        else {
            return;
        };
        conn.send_frame(client_frame::Frame::Ping(Ping::default()));
        let producer_id = self.rng.random_range(1..u64::MAX);
        let mut position = 0;
        let duration = Duration::from_millis(self.rng.random_range(500..12_000));
        let deadline = Instant::now() + duration;
        let mut last_activity = Instant::now();
        let mut next_send_at = Instant::now();
        let mut must_resend = self.pending.is_some();
        while !self.is_done() {
            let frame = tokio::select! {
                biased;
                frame = conn.next_frame() => match frame {
                    Some(frame) => frame,
                    None => return,
                },
                () = sleep_until(next_send_at), if self.pending.is_none() || must_resend => {
                    must_resend = false;
                    if self.send_next(&conn, welcome.server_time_ms, producer_id, position + 1) {
                        position += 1;
                        last_activity = Instant::now();
                    }
                    next_send_at += Duration::from_millis(self.rng.random_range(50..2_500));
                    continue;
                }
                () = sleep_until(last_activity + RESPONSE_TIMEOUT), if self.pending.is_some() => {
                    return;
                }
                () = sleep_until(deadline) => return,
            };
            last_activity = Instant::now();
            match frame {
                server_frame::Frame::Entries(entries) => self.handle_entries(&conn, entries),
                server_frame::Frame::Send(response) if !self.handle_send_response(&response) => {
                    return;
                }
                server_frame::Frame::Goodbye(_) => return,
                _ => {}
            }
        }
    }

    /// Sends the next message, or resends the pending one. Returns false if there is nothing to
    /// send.
    fn send_next(
        &mut self,
        conn: &ClientConnection,
        now_ms: u64,
        producer_id: u64,
        position: u64,
    ) -> bool {
        let active = &self.workload.active_count;
        let body = match (&self.pending, self.remaining) {
            (Some(_), _) => None,
            (None, 1..) => Some(&b"hello"[..]),
            (None, 0) if self.must_send_end && active.get() == 0 => Some(END_MARKER),
            (None, 0) => return false,
        };
        if let Some(body) = body {
            self.pending = Some(Send {
                id: format!("{}-{}", self.account.device.user, self.accepted_ids.len()),
                to: GROUP.to_owned(),
                kind: Kind::Text.into(),
                body: body.into(),
                sent_at_ms: now_ms,
                ..Send::default()
            });
        }
        let Some(pending) = &mut self.pending else {
            return false;
        };
        (pending.producer_id, pending.position) = (producer_id, position);
        conn.send_frame(client_frame::Frame::Send(pending.clone()));
        self.workload
            .sent_count
            .set(self.workload.sent_count.get() + 1);
        true
    }

    /// Returns false if the message must be resent.
    fn handle_send_response(&mut self, response: &SendResponse) -> bool {
        if response.error.as_ref().is_some_and(|error| error.retryable) {
            return false;
        }
        let (Some(pending), Some(message_ref), Status::Accepted | Status::Delivered) =
            (self.pending.take(), response.message_ref, response.status())
        else {
            self.workload
                .report_violation(&format!("send was rejected: {response:?}"));
            return false;
        };
        self.accepted_ids.insert(message_ref.seq, pending.id);
        if self.remaining > 0 {
            self.remaining -= 1;
            let active = &self.workload.active_count;
            let is_last = self.remaining == 0;
            active.set(active.get() - usize::from(is_last));
        } else {
            self.must_send_end = false;
        }
        true
    }

    fn handle_entries(&mut self, conn: &ClientConnection, entries: Entries) {
        for entry in entries.entries {
            let entry_cursor = Cursor {
                incarnation: entries.incarnation,
                seq: entry.seq,
            };
            if self.cursor.map(to_message_ref) >= Some(to_message_ref(entry_cursor)) {
                continue;
            }
            self.cursor = Some(entry_cursor);
            let envelope = entry.envelope.unwrap_or_default();
            let is_end = envelope.body == END_MARKER;
            self.pending_end_markers = self.pending_end_markers.saturating_sub(usize::from(is_end));
            if let Err(error) = self.workload.group.record(&mut self.log, envelope) {
                let user = &self.account.device.user;
                self.workload.report_violation(&format!("{user}: {error}"));
            }
        }
        conn.send_frame(client_frame::Frame::Ack(Ack {
            cursor: self.cursor,
            unreadable: Vec::new(),
        }));
    }
}
