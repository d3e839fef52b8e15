//! Users who send files to each other and to a group whose membership changes. They edit and delete
//! some of the messages, and refer to files in the wrong chat. Recipients download most files only
//! at the end of the run, when everyone also tries to download everyone else's files.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use prost::Message as _;
use rand::rngs::StdRng;
use rand::{Rng as _, RngExt as _};
use roost_base::ids::{ShardId, UserId};
use roost_checker::files::SentFile;
use roost_cluster::blobs::BLOCK_BYTES;
use roost_messaging::accounts::Identity;
use roost_messaging::media::{Media, NewFile};
use roost_proto::storage::change_group::Action;
use roost_proto::storage::{AddDevice, ChangeGroup, GroupEdit, RemoveAccount, command, outcome};
use roost_proto::v1::{
    Cursor, Error, File, Hello, Kind, Reference, Relation, Send, client_frame, server_frame,
};
use tokio::time::{Instant, sleep, timeout};

use super::client::{self, Account};
use super::cluster::CLOCK_ERROR_MAX_MS;
use super::run::Finding;
use super::scenario_driver::Scenario;

/// The first user owns the group, and the last one repeatedly joins and leaves it.
const USERS: [&str; 4] = [
    "+4915100000021",
    "+4915100000022",
    "+4915100000023",
    "+4915100000024",
];
const GROUP: &str = "group.photos";
/// Timeout for one attempt at a message or a group change.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(6);
/// Time after which an operation is abandoned, once faults have stopped.
const GIVE_UP_AFTER: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(300);

/// The users and the files that they have sent. They act one at a time, so the recipients of each
/// message are known.
pub(super) struct FileWorkload<'a> {
    scenario: &'a Scenario,
    accounts: Vec<Account>,
    members: RefCell<BTreeSet<String>>,
    pub(super) uploads: RefCell<Vec<Upload>>,
    rng: RefCell<StdRng>,
}

#[derive(Clone)]
pub(super) struct Upload {
    pub(super) owner: &'static str,
    pub(super) id: String,
    pub(super) expected: SentFile,
    to: &'static str,
    message_ref: Cursor,
}

impl<'a> FileWorkload<'a> {
    /// Creates the users and the group. All nodes must be running.
    pub(super) async fn new(scenario: &'a Scenario) -> Self {
        let mut rng = scenario.rng(5, 0);
        let mut accounts = Vec::new();
        for user in USERS {
            accounts.push(scenario.add_device(user, 1, rng.random(), false).await);
        }
        let members = USERS[..3].iter().map(ToString::to_string);
        let workload = Self {
            scenario,
            accounts,
            members: RefCell::new(members.clone().collect()),
            uploads: RefCell::default(),
            rng: rng.into(),
        };
        let edit = GroupEdit {
            name: "photos".to_owned(),
            add: members.collect(),
            ..GroupEdit::default()
        };
        workload.change_group(Action::Create(edit)).await;
        workload
    }

    /// Takes random steps until the faults stop.
    pub(super) async fn run(&self) {
        self.send_file().await;
        while !self.scenario.is_fault_free_for(Duration::ZERO) {
            let index = self.pick(self.uploads.borrow().len());
            match self.pick(10) {
                0..5 => self.send_file().await,
                5 => self.toggle_guest().await,
                6..8 => self.download_and_release(index).await,
                _ => self.revise(index).await,
            }
            sleep(Duration::from_millis(self.pick(1_000) as u64)).await;
        }
    }

    pub(super) async fn send_file(&self) {
        let sender = self.pick(3);
        let owner = USERS[sender];
        let to = [GROUP, USERS[(sender + 1 + self.pick(3)) % USERS.len()]][self.pick(2)];
        let blocks = usize::from(self.pick(16) == 0);
        let mut content = vec![0; blocks * BLOCK_BYTES + 2 + self.pick(500)];
        self.rng.borrow_mut().fill_bytes(&mut content);
        let id = self
            .upload(owner, to, &content)
            .await
            .expect("the upload completes");
        let message_ref = self.send(owner, file_message(to, &id)).await;
        let recipients = match to {
            GROUP => self.members.borrow().clone(),
            user => BTreeSet::from([user.to_owned()]),
        };
        let expected = SentFile {
            content,
            recipients,
            ..SentFile::default()
        };
        self.uploads.borrow_mut().push(Upload {
            owner,
            id,
            expected,
            to,
            message_ref,
        });
    }

    async fn upload(&self, owner: &str, to: &str, content: &[u8]) -> Option<String> {
        let new_file = NewFile {
            size: content.len() as u64,
            reader: to.to_owned(),
            ..NewFile::default()
        };
        let id = self.call(owner, async |media, actor| {
            media.begin_upload(&actor, new_file.clone()).await
        });
        let id = id.await?;
        let upload = self.call(owner, async |media, actor| {
            let file = media.find(&actor, owner, &id).await?;
            let offset = media.stored_bytes(&file).await?;
            if file.row.is_complete {
                return Ok(());
            }
            let mut writer = media.open_writer(actor, file, offset);
            for chunk in content[offset as usize..].chunks(content.len() / 2) {
                writer.write(Bytes::copy_from_slice(chunk)).await?;
                sleep(Duration::from_millis(self.pick(300) as u64)).await;
            }
            writer.finish().await
        });
        upload.await?;
        Some(id)
    }

    /// Edits or deletes a file's message, or sends and deletes another message with the same file.
    async fn revise(&self, index: usize) {
        let Upload {
            owner,
            id,
            mut to,
            mut message_ref,
            ..
        } = self.uploads.borrow()[index].clone();
        let mut relation = Relation::Deletion;
        match self.pick(4) {
            0 => relation = Relation::Edit,
            1 => self.uploads.borrow_mut()[index].expected.may_be_gone = true,
            choice => {
                if to == GROUP {
                    to = USERS[3];
                } else if choice == 2 {
                    to = GROUP;
                }
                message_ref = self.send(owner, file_message(to, &id)).await;
            }
        }
        let target = Reference {
            relation: relation.into(),
            author: owner.to_owned(),
            message_ref: Some(message_ref),
        };
        let revision = Send {
            to: to.to_owned(),
            kind: Kind::Text.into(),
            relates_to: Some(target.into()),
            ..Send::default()
        };
        self.send(owner, revision).await;
    }

    async fn toggle_guest(&self) {
        let guest = USERS[3].to_owned();
        let mut edit = GroupEdit::default();
        if self.members.borrow_mut().remove(&guest) {
            edit.remove.push(guest);
        } else {
            self.members.borrow_mut().insert(guest.clone());
            edit.add.push(guest);
        }
        self.change_group(Action::Edit(edit)).await;
    }

    async fn change_group(&self, action: Action) {
        let command = command::Command::ChangeGroup(ChangeGroup {
            group: GROUP.to_owned(),
            requester: USERS[0].to_owned(),
            action: Some(action),
        });
        self.propose(GROUP, command).await;
    }

    /// Proposes a command for a user or group until it succeeds.
    async fn propose(&self, subject: &str, command: command::Command) {
        let result = self.retry(async |node| {
            let router = self.scenario.cluster.router(node)?;
            let shard = ShardId::of_str(subject, router.placement().shards);
            let response = router
                .propose(shard, command.clone(), ATTEMPT_TIMEOUT)
                .await
                .ok()?;
            response
                .outcome
                .filter(|it| !matches!(it, outcome::Outcome::Rejected(_)))
        });
        result.await.expect("the command succeeds");
    }

    /// Lets most of a file's recipients download and release it.
    async fn download_and_release(&self, index: usize) {
        let Upload {
            owner,
            id,
            expected,
            ..
        } = self.uploads.borrow()[index].clone();
        for user in expected.recipients.iter().filter(|_| self.pick(4) > 0) {
            self.download(index, user).await;
            self.uploads.borrow_mut()[index]
                .expected
                .released_by
                .insert(user.clone());
            self.call(user, async |media, actor| {
                media.release(&actor, owner, &id).await
            })
            .await;
        }
    }

    /// Lets every user try to download every file. Then erases the guest, and lets a new account
    /// with the same id try.
    pub(super) async fn download_all(&self) {
        let indexes = 0..self.uploads.borrow().len();
        join_all(
            indexes
                .clone()
                .flat_map(|index| USERS.map(|user| self.download(index, user))),
        )
        .await;

        // The downloads of a lost file are retried until no time is left for anything else.
        if !self.scenario.file_findings.borrow().is_empty() {
            return;
        }
        let guest = USERS[3];
        let name = "successor".to_owned();
        let unsent = self.upload(USERS[0], guest, b"draft").await;
        let unsent = unsent.expect("the upload completes");
        sleep(Duration::from_millis(CLOCK_ERROR_MAX_MS)).await;
        let remove = RemoveAccount {
            user: guest.to_owned(),
            ..RemoveAccount::default()
        };
        self.propose(guest, command::Command::RemoveAccount(remove))
            .await;
        let add = AddDevice {
            user: guest.to_owned(),
            name,
            ..AddDevice::default()
        };
        self.propose(guest, command::Command::AddDevice(add)).await;
        for upload in &mut *self.uploads.borrow_mut() {
            upload.expected.recipients.remove(guest);
        }
        // A recovery may have lost the record of whom a file was sent to.
        let indexes = indexes.filter(|index| !self.uploads.borrow()[*index].expected.may_be_gone);
        join_all(indexes.map(|index| self.download(index, guest))).await;
        self.check_unsent_file(&unsent).await;
    }

    /// Checks that a file that was uploaded for the erased guest becomes readable by the new guest
    /// when it is sent, and not earlier.
    async fn check_unsent_file(&self, id: &str) {
        let owner = USERS[0];
        let guest = USERS[3];
        let before = self.call(guest, async |media, actor| {
            Ok(media.find(&actor, owner, id).await.is_ok())
        });
        let before = before.await == Some(true);
        self.send(owner, file_message(guest, id)).await;
        let after = self.call(guest, async |media, actor| {
            media.find(&actor, owner, id).await
        });
        let after = after.await.is_some();
        if before || !after {
            self.scenario.report_violation(format!(
                "an erased account's file was readable before it was sent: {before}; after: {after}"
            ));
        }
    }

    async fn download(&self, index: usize, user: &str) {
        let Upload {
            owner,
            id,
            expected,
            to,
            ..
        } = self.uploads.borrow()[index].clone();
        if user == owner {
            return;
        }
        let content = self.call(user, async |media, actor| {
            let file = media.find(&actor, owner, &id).await?;
            let mut content = Vec::new();
            for number in 0..file.row.size.div_ceil(BLOCK_BYTES as u64) {
                let block = media.read_block(&file, number).await;
                let retryable = !expected.may_be_gone;
                content.extend_from_slice(&block.map_err(|error| Error { retryable, ..error })?);
            }
            Ok(content)
        });
        let content = content.await;
        self.scenario
            .count_events("file download", content.is_some().into());
        if let Err(violation) = expected.check_download(user, content.as_deref()) {
            self.scenario.file_findings.borrow_mut().push(Finding {
                kind: format!("File{violation:?}"),
                description: format!("file {id} from {owner} to {to}, for {user}: {violation}"),
            });
        }
    }

    /// Sends a message until it is accepted, and returns its ref.
    async fn send(&self, user: &str, message: Send) -> Cursor {
        let account = self
            .accounts
            .iter()
            .find(|account| account.device.user == user);
        let account = account.expect("the user exists");
        let producer_id = 1 + self.pick(usize::MAX) as u64;
        let response = self.retry(async |node| {
            let (mut conn, welcome) =
                client::connect(self.scenario, node, account, Hello::default()).await?;
            conn.send_frame(client_frame::Frame::Send(Send {
                id: producer_id.to_string(),
                producer_id,
                position: 1,
                sent_at_ms: welcome.server_time_ms,
                ..message.clone()
            }));
            match timeout(ATTEMPT_TIMEOUT, conn.next_frame()).await.ok()?? {
                server_frame::Frame::Send(response) => response.message_ref,
                _ => None,
            }
        });
        response.await.expect("the message is accepted")
    }

    /// Calls the media service as `user`. Returns `None` if the call is rejected or abandoned.
    async fn call<T>(
        &self,
        user: &str,
        call: impl AsyncFn(Arc<Media>, Identity) -> Result<T, Error>,
    ) -> Option<T> {
        let result = self.retry(async |node| {
            let (media, node_died) = self.scenario.cluster.media(node)?;
            let user = UserId::parse(user).expect("the user id is valid");
            let shard = self.scenario.cluster.router(node)?.shard_of(&user);
            let actor = Identity {
                user,
                device: 1,
                shard,
                has_password: false,
            };
            match node_died.run_until_cancelled(call(media, actor)).await? {
                Err(error) if error.retryable => None,
                result => Some(result.ok()),
            }
        });
        result.await.flatten()
    }

    /// Tries random nodes until `attempt` returns a value, or until it is abandoned.
    async fn retry<T>(&self, attempt: impl AsyncFn(usize) -> Option<T>) -> Option<T> {
        let start = Instant::now();
        while start.elapsed() < GIVE_UP_AFTER || !self.scenario.is_fault_free_for(GIVE_UP_AFTER) {
            let node = self.scenario.pick_node(&mut self.rng.borrow_mut());
            if let Some(value) = attempt(node).await {
                return Some(value);
            }
            sleep(RETRY_DELAY).await;
        }
        None
    }

    /// Returns a random number below `count`.
    pub(super) fn pick(&self, count: usize) -> usize {
        self.rng.borrow_mut().random_range(0..count)
    }
}

fn file_message(to: &str, id: &str) -> Send {
    let file = File {
        id: id.to_owned(),
        ..File::default()
    };
    Send {
        to: to.to_owned(),
        kind: Kind::File.into(),
        body: file.encode_to_vec().into(),
        ..Send::default()
    }
}
