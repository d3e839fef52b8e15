//! A group under the same faults as everything else: three people write in it, and a fourth one comes and goes.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use rand::Rng as _;
use rand::rngs::StdRng;
use roost_base::types::{ShardId, UserId};
use roost_chaos_tests::checker::group::{Group, Log};
use roost_proto::storage::change_group::Action;
use roost_proto::storage::{ChangeGroup, GroupEdit, command};
use roost_proto::v1::{
    Ack, Attach, Cursor, Entries, Hello, Kind, Ping, Send, SendResponse, Status, client_frame,
    server_frame,
};
use tokio::time::{Instant, sleep, sleep_until};

use super::client::{self, Account, Line, place};
use super::scenario::Stage;

/// The people. The last one comes and goes.
pub(super) const PEOPLE: [&str; 4] = [
    "+4915100000011",
    "+4915100000012",
    "+4915100000013",
    "+4915100000014",
];
const GROUP: &str = "group.simulated";
/// The body of the last messages of the first two writers. Nobody gets his own messages, so that one would not be enough.
const END: &[u8] = b"end";
/// Time limit for a change of the group, before it is repeated.
const CHANGE_WITHIN: Duration = Duration::from_secs(5);
/// A session that brings no answer for this long is given up.
const SILENCE_MAX: Duration = Duration::from_secs(6);
/// Time between two looks at what the others do.
const LOOK: Duration = Duration::from_millis(100);

/// The group and its people.
pub(super) struct Circle<'a> {
    stage: &'a Stage,
    people: Vec<Account>,
    group: Group,
    /// Writers who have more to say, and the guest as long as he comes and goes.
    busy: Cell<usize>,
    /// Messages that each writer writes.
    messages: usize,
    /// Messages that were sent so far, some of them several times.
    pub(super) sent: Cell<usize>,
}

impl<'a> Circle<'a> {
    /// Creates the group, while all nodes run.
    pub(super) async fn new(stage: &'a Stage, messages: usize) -> Self {
        let people = stage.people.clone();
        let users = PEOPLE.map(str::to_owned);
        let circle = Self {
            stage,
            busy: Cell::new(people.len()),
            people,
            group: Group {
                address: GROUP.to_owned(),
                writers: users[..3].to_vec(),
                guest: users[3].clone(),
            },
            messages,
            sent: Cell::new(0),
        };
        let create = Action::Create(GroupEdit {
            name: "simulated".to_owned(),
            add: users[1..3].to_vec(),
            ..GroupEdit::default()
        });
        assert!(circle.propose(0, create).await, "all nodes run");
        circle
    }

    /// The shard of the group, and those of its writers.
    pub(super) fn shards(&self) -> Vec<ShardId> {
        let router = self.stage.cluster.router(0).expect("it runs");
        let users = [&self.group.address].into_iter().chain(&self.group.writers);
        let shard = |user: &String| router.shard_of(&UserId::parse(user).expect("a valid name"));
        users.map(shard).collect()
    }

    /// Lets everybody write, listen, come and go. Then compares what they have heard.
    pub(super) async fn run(&self) {
        let people = self.people.iter().zip(0u64..);
        let people = people.map(|(account, number)| self.live(account, number));
        let (people, ()) = futures::join!(join_all(people), self.come_and_go());
        let mut sent = BTreeMap::new();
        let mut logs = Vec::new();
        for person in people {
            sent.extend(person.sent);
            logs.push(person.log);
        }
        let guest = logs.pop().expect("he is the last");
        match self.group.check(&sent, &logs, &guest) {
            Ok(_) if self.stage.is_over() => self.complain("the members have not heard everything"),
            Ok(changes) => {
                self.stage.saw_times("group message", sent.len() as u64);
                self.stage.saw_times("membership change", changes as u64);
            }
            Err(error) => self.complain(&error.to_string()),
        }
    }

    fn complain(&self, what: &str) {
        self.stage.complain(format!("{GROUP}: {what}"));
    }

    async fn live(&self, account: &'a Account, number: u64) -> Person<'_> {
        let is_writer = account.device.user != self.group.guest;
        let mut person = Person {
            circle: self,
            account,
            chance: self.stage.chance(3, number),
            log: Log::default(),
            sent: BTreeMap::new(),
            cursor: None,
            left: if is_writer { self.messages } else { 0 },
            open: None,
            ends_by: number < 2,
            ends_left: if number < 2 { 1 } else { 2 },
        };
        while !person.is_done() && !self.stage.is_over() {
            person.session().await;
            let away = person.chance.random_range(0..2_000);
            sleep(Duration::from_millis(away)).await;
        }
        person
    }

    /// Lets the guest come and go as long as the others write. In the end he is a member.
    async fn come_and_go(&self) {
        let (mut chance, mut is_member) = (self.stage.chance(4, 0), false);
        while !self.stage.is_over() && (self.busy.get() > 1 || !is_member) {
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
            while !self.stage.is_over() {
                let node = self.stage.draw_node(&mut chance);
                if self.propose(node, change.clone()).await {
                    break;
                }
                sleep(LOOK).await;
            }
            sleep(Duration::from_millis(chance.random_range(200..4_000))).await;
        }
        self.busy.set(self.busy.get() - 1);
    }

    /// Whether the group has taken the change.
    async fn propose(&self, node: usize, action: Action) -> bool {
        let Some(router) = self.stage.cluster.router(node) else {
            return false;
        };
        let group = UserId::parse(GROUP).expect("a valid name");
        let command = command::Command::ChangeGroup(ChangeGroup {
            group: GROUP.to_owned(),
            by: PEOPLE[0].to_owned(),
            action: Some(action),
        });
        let changed = router.propose(router.shard_of(&group), command, CHANGE_WITHIN);
        changed.await.is_ok()
    }
}

/// A member with one device, which listens and writes on the same session.
struct Person<'a> {
    circle: &'a Circle<'a>,
    account: &'a Account,
    chance: StdRng,
    log: Log,
    /// Ids of his accepted messages, by their places.
    sent: BTreeMap<u64, String>,
    /// What he has received, over all sessions.
    cursor: Option<Cursor>,
    /// Messages that he has not begun to send.
    left: usize,
    /// The message without an answer. It is sent again under the same id.
    open: Option<Send>,
    /// He still has to say that it is the end.
    ends_by: bool,
    /// Last messages of others that he waits for.
    ends_left: usize,
}

impl Person<'_> {
    fn is_done(&self) -> bool {
        self.left == 0 && self.open.is_none() && !self.ends_by && self.ends_left == 0
    }

    async fn session(&mut self) {
        let hello = Hello {
            attach: Some(Attach {
                cursor: self.cursor,
                on_first_frame: true,
                ..Attach::default()
            }),
            ..Hello::default()
        };
        let stage = self.circle.stage;
        let node = stage.draw_node(&mut self.chance);
        let Some((mut line, welcome)) = client::connect(stage, node, self.account, hello).await
        else {
            return;
        };
        line.say(client_frame::Frame::Ping(Ping::default()));
        let (chain, mut position) = (self.chance.random_range(1..u64::MAX), 0);
        let length = Duration::from_millis(self.chance.random_range(500..12_000));
        let (until, mut heard) = (Instant::now() + length, Instant::now());
        let mut speaks_at = Instant::now();
        let mut must_repeat = self.open.is_some();
        while !self.is_done() {
            let frame = tokio::select! {
                biased;
                frame = line.next() => match frame {
                    Some(frame) => frame,
                    None => return,
                },
                () = sleep_until(speaks_at), if self.open.is_none() || must_repeat => {
                    must_repeat = false;
                    if self.speak(&line, welcome.server_time_ms, chain, position + 1) {
                        position += 1;
                        heard = Instant::now();
                    }
                    speaks_at += Duration::from_millis(self.chance.random_range(50..2_500));
                    continue;
                }
                () = sleep_until(heard + SILENCE_MAX), if self.open.is_some() => return,
                () = sleep_until(until) => return,
            };
            heard = Instant::now();
            match frame {
                server_frame::Frame::Entries(entries) => self.on_entries(&line, entries),
                server_frame::Frame::Send(response) if !self.on_answer(&response) => return,
                server_frame::Frame::Goodbye(_) => return,
                _ => {}
            }
        }
    }

    /// Sends the next message, or the one without an answer again. False if there is nothing to say.
    fn speak(&mut self, line: &Line, now_ms: u64, chain: u64, position: u64) -> bool {
        let busy = &self.circle.busy;
        let body = match (&self.open, self.left) {
            (Some(_), _) => None,
            (None, 1..) => Some(&b"hello"[..]),
            (None, 0) if self.ends_by && busy.get() == 0 => Some(END),
            (None, 0) => return false,
        };
        if let Some(body) = body {
            self.open = Some(Send {
                id: format!("{}-{}", self.account.device.user, self.sent.len()),
                to: GROUP.to_owned(),
                kind: Kind::Text.into(),
                body: body.into(),
                sent_at_ms: now_ms,
                ..Send::default()
            });
        }
        let Some(open) = &mut self.open else {
            return false;
        };
        (open.producer_id, open.position) = (chain, position);
        line.say(client_frame::Frame::Send(open.clone()));
        self.circle.sent.set(self.circle.sent.get() + 1);
        true
    }

    /// False if the message must be sent again.
    fn on_answer(&mut self, response: &SendResponse) -> bool {
        if response.error.as_ref().is_some_and(|error| error.retryable) {
            return false;
        }
        let (Some(open), Some(place), Status::Accepted | Status::Delivered) =
            (self.open.take(), response.message_ref, response.status())
        else {
            self.circle.complain(&format!("rejected: {response:?}"));
            return false;
        };
        self.sent.insert(place.seq, open.id);
        if self.left > 0 {
            self.left -= 1;
            let (busy, is_last) = (&self.circle.busy, self.left == 0);
            busy.set(busy.get() - usize::from(is_last));
        } else {
            self.ends_by = false;
        }
        true
    }

    fn on_entries(&mut self, line: &Line, entries: Entries) {
        for entry in entries.entries {
            let at = Cursor {
                incarnation: entries.incarnation,
                seq: entry.seq,
            };
            if self.cursor.map(place) >= Some(place(at)) {
                continue;
            }
            self.cursor = Some(at);
            let envelope = entry.envelope.unwrap_or_default();
            let is_end = envelope.body == END;
            self.ends_left = self.ends_left.saturating_sub(usize::from(is_end));
            if let Err(error) = self.circle.group.note(&mut self.log, envelope) {
                let user = &self.account.device.user;
                self.circle.complain(&format!("{user}: {error}"));
            }
        }
        line.say(client_frame::Frame::Ack(Ack {
            cursor: self.cursor,
        }));
    }
}
