//! UniFFI bindings of `roost-sdk`, which documents each item in full. UniFFI catches panics at the
//! boundary and raises them as exceptions.

use roost_sdk::{
    Chat, ConnectionState, DeliveryStatus, Error as RoostError, Message, Options, PinRequest,
};

uniffi::setup_scaffolding!();

/// One device's chats and its session with the cluster.
#[derive(uniffi::Object)]
pub struct Roost(roost_sdk::Roost);

/// Notifications that the store or the connection state has changed.
#[derive(uniffi::Object)]
pub struct Subscription(roost_sdk::Subscription);

#[uniffi::export]
impl Roost {
    /// Opens the store, and connects in the background if it has an account.
    #[uniffi::constructor]
    pub async fn open(options: Options) -> Result<Self, RoostError> {
        roost_sdk::Roost::open(options).await.map(Self)
    }

    /// Returns the state of the session.
    pub fn connection(&self) -> ConnectionState {
        self.0.connection()
    }

    /// Subscribes to changes.
    pub fn subscribe(&self) -> Subscription {
        Subscription(self.0.subscribe())
    }

    /// Returns the id of the signed-in user.
    pub async fn user(&self) -> Result<Option<String>, RoostError> {
        self.0.user().await
    }

    /// Sends a PIN by SMS.
    pub async fn request_pin(&self, phone: String) -> Result<PinRequest, RoostError> {
        self.0.request_pin(phone).await
    }

    /// Registers this device, which replaces the account's other devices.
    #[uniffi::method(default(lock = ""))]
    pub async fn sign_up(
        &self,
        request: PinRequest,
        pin: String,
        device_name: String,
        lock: String,
    ) -> Result<(), RoostError> {
        self.0.sign_up(request, pin, device_name, lock).await
    }

    /// Stores a text for sending, and returns its sort key.
    pub async fn send(&self, chat: String, text: String) -> Result<i64, RoostError> {
        self.0.send(chat, text).await
    }

    /// Returns all chats, most recently active first.
    pub async fn get_chats(&self) -> Result<Vec<Chat>, RoostError> {
        self.0.get_chats().await
    }

    /// Returns a chat's last messages whose sort key is below `before`, oldest first.
    #[uniffi::method(default(before = None))]
    pub async fn get_messages(
        &self,
        chat: String,
        limit: u32,
        before: Option<i64>,
    ) -> Result<Vec<Message>, RoostError> {
        self.0.get_messages(chat, limit, before).await
    }
}

#[uniffi::export]
impl Subscription {
    /// Waits for a change since the previous call. Returns false once the client is closed.
    pub async fn changed(&self) -> bool {
        self.0.changed().await
    }
}

// These declarations repeat the types of `roost-sdk`, and do not compile if they differ.

#[uniffi::remote(Error)]
enum RoostError {
    Server {
        code: String,
        reason: String,
        is_retryable: bool,
    },
    Storage(String),
    WrongKey,
    NotSignedIn,
    Invalid(String),
    Internal(String),
}

#[uniffi::remote(Record)]
struct Options {
    path: String,
    servers: Vec<String>,
    storage_key: Vec<u8>,
}

#[uniffi::remote(Record)]
struct PinRequest {
    user: String,
    secret: Vec<u8>,
}

#[uniffi::remote(Record)]
struct Chat {
    id: String,
    last_message: Message,
}

#[uniffi::remote(Record)]
struct Message {
    chat: String,
    sort_key: i64,
    author: String,
    timestamp_ms: i64,
    text: String,
    status: Option<DeliveryStatus>,
    rejection_code: Option<String>,
}

#[uniffi::remote(Enum)]
enum DeliveryStatus {
    Queued,
    Accepted,
    Delivered,
    Read,
    Expired,
    Rejected,
}

#[uniffi::remote(Enum)]
enum ConnectionState {
    SignedOut,
    Connecting,
    Online,
    Offline { reason: String },
    Closed { code: String },
}
