//! Generates the steps of a run. A step that makes no sense in its state is skipped, so every
//! subsequence of a run is also a run.

use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use crate::sdk_devices::{Sdk, Setting};

const STEPS: usize = 80;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Send,
    SendFile,
    /// Sends a text that the server rejects.
    SendTooLarge,
    Reply,
    React,
    Edit,
    /// Edits a message with a text that the server rejects.
    EditTooLarge,
    Delete,
    /// Deletes a queued message locally.
    Withdraw,
    MarkRead,
    Dismiss,
    Toggle(Setting),
    Accept,
    Clear,
    DeleteChat,
    ToggleBlock,
    NameContact,
    ToggleMember,
    Rename,
    ToggleAdmin,
    TogglePostingRule,
    ToggleOnline,
    Kill,
    /// Links a device. It has the store of one that was removed, if there is one.
    Link,
    RemoveDevice {
        wipe: bool,
    },
    Transfer,
    Export,
    Import,
    /// Imports all of the user's archives into two empty stores, in different orders.
    MergeArchives,
    Register {
        has_lock: bool,
    },
    /// Takes a backup, or restores it if there is one.
    BackUpOrRestore,
}

const WEIGHTS: [(Action, u32); 35] = [
    (Action::Send, 24),
    (Action::SendFile, 5),
    (Action::SendTooLarge, 1),
    (Action::Reply, 3),
    (Action::React, 10),
    (Action::Edit, 12),
    (Action::EditTooLarge, 3),
    (Action::Delete, 6),
    (Action::Withdraw, 4),
    (Action::MarkRead, 6),
    (Action::Dismiss, 2),
    (Action::Toggle(Setting::Pinned), 2),
    (Action::Toggle(Setting::Muted), 2),
    (Action::Toggle(Setting::Archived), 2),
    (Action::Accept, 2),
    (Action::Clear, 1),
    (Action::DeleteChat, 2),
    (Action::ToggleBlock, 3),
    (Action::NameContact, 1),
    (Action::ToggleMember, 6),
    (Action::Rename, 1),
    (Action::ToggleAdmin, 2),
    (Action::TogglePostingRule, 1),
    (Action::ToggleOnline, 14),
    (Action::Kill, 2),
    (Action::Link, 4),
    (Action::RemoveDevice { wipe: false }, 3),
    (Action::RemoveDevice { wipe: true }, 1),
    (Action::Transfer, 3),
    (Action::Export, 4),
    (Action::Import, 3),
    (Action::MergeArchives, 3),
    (Action::Register { has_lock: false }, 1),
    (Action::Register { has_lock: true }, 1),
    (Action::BackUpOrRestore, 2),
];

/// The indexes are reduced to the number of devices, chats or messages that exist.
#[derive(Clone, Copy, Debug)]
pub(super) struct Step {
    pub(super) action: Action,
    pub(super) device: usize,
    pub(super) chat: usize,
    pub(super) target: usize,
    /// The SDK of a device that the step adds.
    pub(super) sdk: Sdk,
    /// Whether the device goes offline after the server, but not the device, has seen the action.
    pub(super) loses_response: bool,
}

#[derive(Clone)]
pub(super) struct Plan {
    pub(super) has_history: bool,
    pub(super) is_encrypted: bool,
    /// The SDKs of the initial devices: two of Ann, two of Bob and one of Carol.
    pub(super) sdks: [Sdk; 5],
    pub(super) steps: Vec<Step>,
}

impl Action {
    /// Whether the model can predict the outcome while other devices' actions are in flight. Such
    /// actions overlap. Any other waits until the devices agree with the model.
    pub(super) fn overlaps(self) -> bool {
        matches!(
            self,
            Self::Send
                | Self::SendFile
                | Self::SendTooLarge
                | Self::Reply
                | Self::React
                | Self::Edit
                | Self::EditTooLarge
                | Self::Delete
                | Self::MarkRead
                | Self::Dismiss
                | Self::Kill
        )
    }
}

impl Plan {
    /// Returns a sequence that random runs rarely have. While one of Ann's devices is removed, one
    /// of its unread messages is deleted and the other is read. It then signs in again, and gets a
    /// transfer.
    pub(super) fn signing_in_again(sdk: Sdk) -> Self {
        // The second index is one of Bob's devices both before and after the removal.
        let [ann, bob] = [0, 2];
        let steps = [
            (bob, Action::Send),
            (bob, Action::Send),
            (ann, Action::RemoveDevice { wipe: false }),
            (bob, Action::Delete),
            (ann, Action::MarkRead),
            (ann, Action::Link),
            (ann, Action::Transfer),
        ];
        let steps = steps.map(|(device, action)| Step {
            action,
            device,
            chat: 1,
            target: 0,
            sdk,
            loses_response: false,
        });
        Self {
            has_history: false,
            is_encrypted: true,
            sdks: [sdk; 5],
            steps: steps.into(),
        }
    }

    pub(super) fn generate(seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let sdk = |rng: &mut StdRng| [Sdk::Native, Sdk::TypeScript][rng.random_range(0..2)];
        let mut step = Step {
            action: Action::Send,
            device: 0,
            chat: 0,
            target: 0,
            sdk: Sdk::Native,
            loses_response: false,
        };
        // Each run favors some actions, so that rare sequences occur (Groce et al., "Swarm
        // Testing", 2012).
        let weights = WEIGHTS.map(|(action, weight)| match action {
            Action::Send => (action, 2 * weight),
            _ => (action, weight * [1, 1, 1, 5][rng.random_range(0..4)]),
        });
        let steps = (0..STEPS).map(|_| {
            let action = weights.choose_weighted(&mut rng, |(_, weight)| *weight);
            step.action = action.expect("the weights are positive").0;
            // Conflicts need several actions on the same device, chat and message.
            for index in [&mut step.device, &mut step.chat, &mut step.target] {
                if rng.random_bool(0.5) {
                    *index = rng.random_range(0..840);
                }
            }
            step.sdk = sdk(&mut rng);
            step.loses_response = rng.random_bool(0.1);
            step
        });
        Self {
            steps: steps.collect(),
            has_history: seed.is_multiple_of(3),
            is_encrypted: !seed.is_multiple_of(2),
            sdks: [(); 5].map(|()| sdk(&mut rng)),
        }
    }
}
