//! The admission table: defines who is charged for each request, what the request costs, and
//! whether its response can reveal that an account exists.
//!
//! The client-facing edge translates each RPC, HTTP route and XMPP stanza into session
//! [frames](frame_cost), [queries](query_cost) and [commands](command_policy), and cannot access a
//! shard in any other way. All three functions match exhaustively, so a new request is either
//! covered by an existing entry or does not compile. `limiter` enforces the table, and
//! `docs/operate/security.md` explains it.

#![deny(clippy::wildcard_enum_match_arm)]

use roost_proto::peer::shard_request::Request as Query;
use roost_proto::storage::change_group::Action;
use roost_proto::storage::change_media::Step;
use roost_proto::storage::command::Command;
use roost_proto::storage::outbox_item::Content;
use roost_proto::storage::{ChangeGroup, OutboxItem};
use roost_proto::v1::client_frame::Frame;

use crate::ids::{OutboxId, UserId};
use crate::rate_limiters::Quota;

/// A per-user or per-network rate limit. The discriminants are part of the peer protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Budget {
    /// Messages, read marks and ephemeral events.
    Messages = 1,
    /// Queue entries and ephemeral events that a user generates for group members and contacts.
    FanOut = 2,
    /// Reads, requests for call servers, and all steps of an upload except the first.
    Requests = 3,
    /// Writes to the user's own account and groups.
    Changes = 4,
    /// Reads of other users' profiles, keys and published items.
    Profiles = 5,
    /// PIN requests, including rejected ones.
    PinRequests = 6,
    /// PIN verification attempts.
    PinAttempts = 7,
    /// Attempts to redeem a link code, or to sign out a device without its key.
    LinkAttempts = 8,
    /// Logins with invalid credentials.
    FailedLogins = 9,
    /// SMS messages whose PINs were never verified.
    UnverifiedSms = 10,
    /// All SMS messages.
    Sms = 11,
    /// Reports of people and messages.
    Reports = 12,
    /// A service account's calls to the HTTP API. It also covers the queries and commands of each
    /// call, except that messages are charged as frames.
    ApiCalls = 13,
}

/// A budget's enforcement scope and quota.
#[derive(Clone, Copy, Debug)]
pub enum BudgetScope {
    /// Enforced separately on each node. Used for budgets that only protect the CPU and the Raft
    /// log.
    PerNode(Quota),
    /// Enforced cluster-wide by the leader of the user's shard.
    PerCluster(Quota),
    /// Derived from the settings by `limiter/message_rates.rs` and `limiter/sms_budget.rs`.
    Configured,
}

impl Budget {
    /// Returns the budget's scope and quota.
    #[must_use]
    pub const fn scope(self) -> BudgetScope {
        match self {
            Self::Requests => BudgetScope::PerNode(Quota::per_hour(180_000, 5_000)),
            // Enough to copy 1,000 blocked users and 2,000 contacts to a new number.
            Self::Changes => BudgetScope::PerCluster(Quota::per_hour(3_600, 3_100)),
            // Enough for a full contact list.
            Self::Profiles => BudgetScope::PerCluster(Quota::per_hour(3_600, 2_100)),
            Self::PinRequests | Self::PinAttempts | Self::LinkAttempts => {
                BudgetScope::PerNode(Quota::per_hour(600, 100))
            }
            Self::Reports => BudgetScope::PerCluster(Quota::per_hour(30, 30)),
            Self::ApiCalls => BudgetScope::PerNode(Quota::per_hour(1_800_000, 5_000)),
            Self::FailedLogins => BudgetScope::PerNode(Quota::per_hour(3_600, 300)),
            Self::Messages | Self::FanOut | Self::UnverifiedSms | Self::Sms => {
                BudgetScope::Configured
            }
        }
    }

    /// Returns the budget's metric label.
    #[must_use]
    pub const fn label(self) -> &'static str {
        match self {
            Self::Messages => "messages",
            Self::FanOut => "fan_out",
            Self::Requests => "requests",
            Self::Changes => "changes",
            Self::Profiles => "profiles",
            Self::PinRequests => "pin_requests",
            Self::PinAttempts => "pins",
            Self::LinkAttempts => "links",
            Self::Reports => "reports",
            Self::ApiCalls => "api_calls",
            Self::FailedLogins => "failed_logins",
            Self::UnverifiedSms | Self::Sms => "sign_ups",
        }
    }
}

/// Per-user quota of account existence lookups; the burst is large enough for one address book.
/// This budget takes most of a day to refill, so it is part of the replicated state.
pub const LOOKUPS: Quota = Quota::per_hour(100, 2_100);

/// Cost of a request, charged to the user or network that makes it.
#[derive(Clone, Copy, Debug)]
pub struct Cost<'a> {
    /// The budget that is charged one unit.
    pub budget: Option<Budget>,
    /// Additional work, charged only if it is performed.
    pub extra_work: ExtraWork,
    /// The accounts whose existence the response can reveal.
    pub reveals: Reveals<'a>,
    /// Whether the responses to one call can exceed a megabyte. Each user may have only a few large
    /// calls in flight.
    pub is_large: bool,
}

/// Additional work caused by a command. The amount is known only to the shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExtraWork {
    /// No additional work.
    None,
    /// Queue entries for group members. Rejected while [`Budget::FanOut`] is overdrawn.
    FanOut,
    /// An SMS.
    Sms,
}

/// The accounts whose existence a response can reveal. Each account is charged once against
/// [`LOOKUPS`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reveals<'a> {
    /// The response is the same whether or not another user has an account.
    Nothing,
    /// The caller is charged only if the target has no account, so messaging real users is free.
    /// While the budget is exhausted, the request is rejected whether or not the account exists,
    /// unless the target is already known to the caller.
    Account(&'a str),
    /// Charged in advance for all of these users.
    Accounts(&'a [String]),
}

impl<'a> Cost<'a> {
    /// Cost of a request that clients cannot trigger, or that was already charged as a frame.
    const FREE: Self = Self {
        budget: None,
        extra_work: ExtraWork::None,
        reveals: Reveals::Nothing,
        is_large: false,
    };

    const fn of(budget: Budget) -> Self {
        Self {
            budget: Some(budget),
            ..Self::FREE
        }
    }

    const fn with_extra_work(self, extra_work: ExtraWork) -> Self {
        Self { extra_work, ..self }
    }

    const fn with_reveals(self, reveals: Reveals<'a>) -> Self {
        Self { reveals, ..self }
    }

    const fn large(self) -> Self {
        Self {
            is_large: true,
            ..self
        }
    }
}

/// Cost of a frame: one unit of [`Budget::Messages`].
#[derive(Clone, Copy, Debug, Default)]
pub struct MessageCost {
    /// Size of the body and the wrapped keys, in bytes.
    pub bytes: usize,
    /// Whether the message is sent to a group.
    pub fans_out: bool,
}

/// Returns the cost of a session frame, or `None` if it is free.
#[must_use]
pub fn frame_cost(frame: &Frame) -> Option<MessageCost> {
    match frame {
        Frame::Send(send) => Some(MessageCost {
            bytes: send.content_bytes(),
            fans_out: UserId::is_group(&send.to),
        }),
        Frame::Read(_) | Frame::Ephemeral(_) => Some(MessageCost::default()),
        // Acks free resources, and a session coalesces them into one command at a time.
        Frame::Ack(_) | Frame::ReceiptAck(_) => None,
        // A failed Hello is charged to `FailedLogins`, and a successful one counts toward the
        // session limit.
        Frame::Hello(_) | Frame::Ping(_) => None,
    }
}

/// Returns the cost of a query to a shard leader.
#[must_use]
pub fn query_cost<'a>(query: &'a Query) -> Cost<'a> {
    let profile_read_cost = |user: &'a str, by: &str| {
        if user == by || UserId::is_group(user) {
            Cost::of(Budget::Requests).large()
        } else {
            let cost = Cost::of(Budget::Profiles).large();
            cost.with_reveals(Reveals::Account(user))
        }
    };
    match query {
        Query::ReadProfile(read) => profile_read_cost(&read.user, &read.requester),
        Query::ReadPublishedItems(read) => profile_read_cost(&read.user, &read.requester),
        Query::ReadKeys(read) => profile_read_cost(&read.user, &read.requester),
        // Already charged to `FanOut`. The caller knows the group's members.
        Query::ReadMemberKeys(_) => Cost::FREE.large(),
        Query::FindUsers(find) => {
            Cost::of(Budget::Requests).with_reveals(Reveals::Accounts(&find.users))
        }
        Query::ReadContacts(_) | Query::ReadChatStates(_) => Cost::of(Budget::Changes).large(),
        Query::ReadAccount(_)
        | Query::ReadGroup(_)
        | Query::ReadGroups(_)
        | Query::ReadGroupReceipts(_)
        | Query::ReadFileRecipients(_)
        | Query::ReadMedia(_) => Cost::of(Budget::Requests),
        // Already charged as a frame, or charged to `FailedLogins` afterward.
        Query::Ephemeral(_) | Query::Authenticate(_) => Cost::FREE,
        // Already charged to `ApiCalls`, unless an administrator asks.
        Query::ExportUser(_) | Query::ExportRestrictions(_) | Query::ReadAccessList(_) => {
            Cost::FREE
        }
        // The cost is determined by the proposed command.
        Query::Propose(_) => Cost::FREE,
        Query::ChargeBudget(_)
        | Query::ReadLookupBudget(_)
        | Query::ListUsers(_)
        | Query::ListFiles(_)
        | Query::ReadCluster(_)
        | Query::FindRequiredMedia(_)
        | Query::CheckQuorum(_)
        | Query::PrepareBackup(_)
        | Query::ReadLogPosition(_) => Cost::FREE,
    }
}

/// Admission policy of a command.
#[derive(Clone, Copy, Debug)]
pub struct Policy<'a> {
    /// Cost for the client that triggers the command.
    pub cost: Cost<'a>,
    /// The user charged for this command under the leader's fair queuing. `None` for internal
    /// commands, and for commands that anyone can trigger in a user's name.
    pub payer: Option<&'a str>,
    /// The user whose rows the command changes. `None` if the command's handler checks each
    /// affected user itself.
    pub subject: Option<&'a str>,
    /// Number of queues or messages that the command changes. Used to limit the batch size.
    pub items: usize,
    /// Whether the command adds messages to queues. Such commands are rejected while disk space is
    /// low.
    pub adds_messages: bool,
    /// Whether the outcome depends on shard time. If so, the leader must establish the shard time
    /// first.
    pub needs_time: bool,
    /// Feature level that a replica needs to apply the command.
    pub level: u32,
}

impl<'a> Policy<'a> {
    /// Policy of an internal command that is available at the first feature level.
    const INTERNAL: Self = Self {
        cost: Cost::FREE,
        payer: None,
        subject: None,
        items: 1,
        adds_messages: false,
        needs_time: false,
        level: 1,
    };

    /// Policy of a command that affects `user` but does not count toward their fair share.
    const fn for_subject(user: &'a str) -> Self {
        Self {
            subject: Some(user),
            ..Self::INTERNAL
        }
    }

    /// Policy of a command that `user` issues for their own rows.
    const fn for_owner(user: &'a str) -> Self {
        Self {
            payer: Some(user),
            ..Self::for_subject(user)
        }
    }

    /// Policy of a change to `user`'s account by one of its devices, or by an administrator if
    /// `by_device` is 0.
    const fn account_change(user: &'a str, by_device: u32) -> Self {
        match by_device {
            0 => Self::for_subject(user),
            _ => Self::for_owner(user),
        }
        .with_cost(Cost::of(Budget::Changes))
    }

    const fn with_cost(self, cost: Cost<'a>) -> Self {
        Self { cost, ..self }
    }

    const fn requiring_time(self) -> Self {
        Self {
            needs_time: true,
            ..self
        }
    }
}

/// Returns the admission policy of a command.
#[must_use]
#[inline]
pub fn command_policy(command: &Command) -> Policy<'_> {
    match command {
        Command::Send(send) => Policy {
            cost: if UserId::is_group(&send.to) {
                Cost::FREE.with_extra_work(ExtraWork::FanOut)
            } else {
                Cost::FREE.with_reveals(Reveals::Account(&send.to))
            },
            payer: Some(&send.from),
            items: send.items.len(),
            adds_messages: true,
            ..Policy::for_subject(&send.to)
        },
        Command::Ack(ack) => Policy::for_owner(&ack.user),
        Command::MarkRead(read) => Policy::for_owner(&read.user),
        Command::TouchDevice(touch) => Policy::for_owner(&touch.user).requiring_time(),
        Command::ChargeLookups(lookup) => Policy::for_owner(&lookup.user).requiring_time(),

        Command::RequestPin(request) => Policy::for_subject(&request.user)
            .with_cost(Cost::of(Budget::PinRequests).with_extra_work(ExtraWork::Sms))
            .requiring_time(),
        Command::Register(register) => Policy::for_subject(&register.user)
            .with_cost(Cost::of(Budget::PinAttempts))
            .requiring_time(),
        Command::AddDevice(add) if !add.link_hash.is_empty() => Policy::for_subject(&add.user)
            .with_cost(Cost::of(Budget::LinkAttempts))
            .requiring_time(),
        Command::RemoveDevice(remove) if !remove.key_hash.is_empty() => {
            Policy::for_subject(&remove.user)
                .with_cost(Cost::of(Budget::LinkAttempts))
                .requiring_time()
        }
        Command::AddAppUser(add) => Policy::for_owner(&add.user)
            .with_cost(Cost::of(Budget::Changes))
            .requiring_time(),

        Command::AddDevice(add) => {
            Policy::account_change(&add.user, add.by_device).requiring_time()
        }
        Command::RemoveDevice(remove) => {
            Policy::account_change(&remove.user, remove.by_device).requiring_time()
        }
        Command::RemoveAccount(remove) => {
            Policy::account_change(&remove.user, remove.by_device).requiring_time()
        }
        Command::RenameDevice(rename) => Policy::account_change(&rename.user, rename.by_device),
        Command::CreateLinkCode(link) => {
            Policy::account_change(&link.user, link.by_device).requiring_time()
        }
        Command::SetBlocked(set) => Policy::account_change(&set.user, set.by_device),
        Command::SetRegistrationLock(set) => {
            Policy::account_change(&set.user, set.by_device).requiring_time()
        }
        Command::SetPushTarget(set) => Policy::account_change(&set.user, set.by_device),
        Command::PublishKeys(publish) => Policy::account_change(&publish.user, publish.by_device),
        Command::MergeChatStates(merge) => Policy::account_change(&merge.user, merge.by_device),
        Command::SetContact(set) => Policy::account_change(&set.user, set.by_device),
        // Does not reveal anything: a peer without an account is indistinguishable from one who
        // does not reply.
        Command::Subscribe(subscribe) => {
            Policy::account_change(&subscribe.user, subscribe.by_device)
        }
        Command::SetProfile(set) => Policy::account_change(&set.user, set.by_device),
        Command::Publish(publish) => Policy::account_change(&publish.user, publish.by_device),
        Command::Retract(retract) => Policy::account_change(&retract.user, retract.by_device),
        Command::ChangeMedia(change) => {
            let budget = match change.step {
                Some(Step::Begin(_)) => Budget::Changes,
                Some(Step::Complete(_) | Step::Delete(_) | Step::Share(_) | Step::SetLost(_))
                | Some(Step::Release(_) | Step::MarkInBucket(_) | Step::KeepAsHistory(_))
                | None => Budget::Requests,
            };
            let policy = Policy::account_change(&change.user, change.by_device);
            policy.with_cost(Cost::of(budget)).requiring_time()
        }
        Command::SubmitReport(submit) => Policy {
            cost: Cost::of(Budget::Reports),
            payer: submit
                .report
                .as_ref()
                .map(|report| report.reporter.as_str()),
            adds_messages: true,
            ..Policy::for_subject(&submit.service).requiring_time()
        },
        Command::ChangeGroup(change) => Policy {
            cost: group_change_cost(change),
            payer: Some(&change.requester),
            ..Policy::for_subject(&change.group).requiring_time()
        },

        Command::Inbound(inbound) => {
            let items = inbound.items.iter().filter_map(|row| row.item.as_ref());
            Policy {
                items: items.map(queue_count).sum(),
                adds_messages: OutboxId(inbound.source).is_copy_outbox(),
                ..Policy::INTERNAL
            }
        }
        Command::Trim(trim) => Policy::for_subject(&trim.user),
        Command::SetPeer(set) => Policy::for_subject(&set.user),
        Command::RemoveAllDevices(remove) => Policy::for_subject(&remove.user).requiring_time(),
        Command::DeleteMessage(delete) => Policy::for_subject(&delete.to).requiring_time(),
        Command::Suspend(suspend) => Policy::for_subject(&suspend.user),
        Command::WithdrawMessages(withdraw) => Policy::for_subject(&withdraw.user),
        Command::ChangeService(change) => Policy::for_subject(&change.user).requiring_time(),
        Command::ReserveSms(_)
        | Command::RunJob(_)
        | Command::FinishJob(_)
        | Command::WakeDevices(_)
        | Command::RaiseFeatureLevel(_) => Policy::INTERNAL.requiring_time(),
        Command::Expire(_)
        | Command::ReplayLockout(_)
        | Command::OutboxTrim(_)
        | Command::PauseTrimming(_)
        | Command::SweepDedupEntries(_)
        | Command::CheckConsistency(_)
        | Command::Bootstrap(_)
        | Command::UpdateNode(_)
        | Command::JoinNode(_)
        | Command::SetNodeState(_)
        | Command::RetireNode(_)
        | Command::StartMove(_)
        | Command::CancelMove(_)
        | Command::FinishMove(_)
        | Command::PreferLeader(_)
        | Command::RecoverShard(_)
        | Command::PauseMoves(_)
        | Command::SetShardTarget(_)
        | Command::AddShard(_)
        | Command::Split(_)
        | Command::RecordBackup(_)
        | Command::RotateAdminToken(_) => Policy::INTERNAL,
    }
}

fn group_change_cost(change: &ChangeGroup) -> Cost<'_> {
    let cost = Cost::of(Budget::Changes);
    match &change.action {
        // The member list reveals which of the added users have joined.
        Some(Action::Create(edit) | Action::Edit(edit) | Action::EditAsService(edit)) => cost
            .with_extra_work(ExtraWork::FanOut)
            .with_reveals(Reveals::Accounts(&edit.add)),
        Some(Action::Join(_) | Action::Moderate(_)) => cost.with_extra_work(ExtraWork::FanOut),
        Some(Action::Invite(_)) | None => cost,
    }
}

/// Returns the number of queues that an outbox item changes.
#[must_use]
pub fn queue_count(item: &OutboxItem) -> usize {
    match &item.content {
        Some(Content::GroupMessage(message)) => message.to.len().max(1),
        Some(
            Content::Receipt(_)
            | Content::Copy(_)
            | Content::Subscription(_)
            | Content::GroupReceipt(_)
            | Content::GroupResponse(_)
            | Content::Undelivered(_)
            | Content::MemberLeft(_)
            | Content::ErasedPeer(_)
            | Content::ContactCheck(_)
            | Content::WithdrawnSender(_)
            | Content::RecoveredShard(_),
        )
        | None => 1,
    }
}
