//! Calls to the accounts service, each from a chosen network address.
//!
//! The client library hides which calls were repeated. Tests that count answers use this module instead.

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::Result;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use roost_client::{Code, Credentials};
use roost_proto::accounts::accounts_client::AccountsClient;
use roost_proto::accounts::{
    AccountDevice, CreateLinkCodeRequest, LinkDeviceRequest, ListDevicesRequest, Registration,
    RemoveDeviceRequest, RequestPinRequest, VerifyPinRequest,
};
use roost_proto::status::decode_error;
use tokio::time::timeout;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Response, Status};

use crate::test_cluster::{Servers, poll_until};

/// Time-out of one call. A node tries for 10 s to reach the leader of a shard.
const CALL_TIMEOUT: Duration = Duration::from_secs(15);
/// Limit until any node answers a call, including the recovery from a fault.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(180);

/// The final answer to a call: the result, or the code of the rejection.
pub type CallResult<T> = Result<T, Code>;

type Stub = AccountsClient<Channel>;

/// A caller of the accounts service. It asks one node after the other.
#[derive(Clone, Debug)]
pub struct Accounts {
    nodes: Vec<Endpoint>,
    next_node: Arc<AtomicUsize>,
}

/// A request for a PIN that a node has accepted.
#[derive(Clone)]
pub struct PinRequest {
    /// The phone number, as a user id.
    pub user: String,
    secret: Bytes,
}

impl fmt::Debug for PinRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PinRequest")
    }
}

impl Accounts {
    /// A caller with this network address.
    ///
    /// # Errors
    /// When the nodes' certificate cannot be read.
    pub fn new(servers: &Servers, from: IpAddr) -> Result<Self> {
        let nodes = servers.endpoints()?.into_iter();
        let nodes = nodes.map(|node| node.local_address(Some(from)));
        Ok(Self {
            nodes: nodes.collect(),
            next_node: Arc::default(),
        })
    }

    /// Requests a PIN once. `None` if there is no answer: the text message may be sent nevertheless.
    pub async fn request_pin(&self, phone: &str) -> Option<CallResult<PinRequest>> {
        let secret = Credentials::generate_key();
        let request = RequestPinRequest {
            phone: phone.to_owned(),
            secret: secret.clone(),
            country: String::new(),
        };
        let call = async |mut client: Stub| client.request_pin(request.clone()).await;
        let response = self.call_once(&call).await?;
        Some(response.map(|sent| PinRequest {
            user: sent.user,
            secret,
        }))
    }

    /// Enters a PIN for a new device. The call is repeated until there is an answer, and counts as one try.
    ///
    /// # Errors
    /// When no node answers in time.
    pub async fn verify_pin(
        &self,
        request: &PinRequest,
        pin: &str,
        name: &str,
        key: &Bytes,
    ) -> Result<CallResult<Registration>> {
        let request = VerifyPinRequest {
            user: request.user.clone(),
            secret: request.secret.clone(),
            pin: pin.to_owned(),
            device_name: name.to_owned(),
            key: key.clone(),
            lock: String::new(),
            server_key: Bytes::new(),
        };
        let call = async |mut client: Stub| client.verify_pin(request.clone()).await;
        self.call_with_retry(call).await
    }

    /// Adds a device with a code. The call is repeated until there is an answer.
    ///
    /// # Errors
    /// When no node answers in time.
    pub async fn link_device(
        &self,
        user: &str,
        code: &str,
        name: &str,
        key: &Bytes,
    ) -> Result<CallResult<Registration>> {
        let request = LinkDeviceRequest {
            user: user.to_owned(),
            code: code.to_owned(),
            device_name: name.to_owned(),
            key: key.clone(),
            ..LinkDeviceRequest::default()
        };
        let call = async |mut client: Stub| client.link_device(request.clone()).await;
        self.call_with_retry(call).await
    }

    /// A code with which one device can join the account of `by`.
    ///
    /// # Errors
    /// When no node answers in time.
    pub async fn create_link_code(&self, credentials: &Credentials) -> Result<CallResult<String>> {
        let call = async |mut client: Stub| {
            let request = authenticated_request(CreateLinkCodeRequest {}, credentials)?;
            client.create_link_code(request).await
        };
        let response = self.call_with_retry(call).await?;
        Ok(response.map(|link| link.code))
    }

    /// The devices of the account of `by`.
    ///
    /// # Errors
    /// When no node answers in time.
    pub async fn list_devices(
        &self,
        credentials: &Credentials,
    ) -> Result<CallResult<Vec<AccountDevice>>> {
        let call = async |mut client: Stub| {
            let request = authenticated_request(ListDevicesRequest {}, credentials)?;
            client.list_devices(request).await
        };
        let response = self.call_with_retry(call).await?;
        Ok(response.map(|list| list.devices))
    }

    /// Removes a device from the account of `by`.
    ///
    /// # Errors
    /// When no node answers in time.
    pub async fn remove_device(
        &self,
        credentials: &Credentials,
        name: &str,
    ) -> Result<CallResult<()>> {
        let call = async |mut client: Stub| {
            let name = name.to_owned();
            let request = authenticated_request(RemoveDeviceRequest { name }, credentials)?;
            client.remove_device(request).await
        };
        let response = self.call_with_retry(call).await?;
        Ok(response.map(drop))
    }

    async fn call_with_retry<T>(
        &self,
        call: impl AsyncFn(Stub) -> Result<Response<T>, Status>,
    ) -> Result<CallResult<T>> {
        let description = "an answer of the accounts service";
        poll_until(RESPONSE_TIMEOUT, description, async || {
            Ok(self.call_once(&call).await)
        })
        .await
    }

    /// Asks the next node once. `None` if it cannot answer now, or its answer was lost.
    async fn call_once<T>(
        &self,
        call: &impl AsyncFn(Stub) -> Result<Response<T>, Status>,
    ) -> Option<CallResult<T>> {
        let next = self.next_node.fetch_add(1, Ordering::Relaxed);
        let node = &self.nodes[next % self.nodes.len()];
        let attempt = async {
            let channel = node.connect().await.ok()?;
            Some(call(AccountsClient::new(channel)).await)
        };
        // A paused node accepts connections and does not go on.
        match timeout(CALL_TIMEOUT, attempt).await.ok()?? {
            Ok(response) => Some(Ok(response.into_inner())),
            Err(status) => {
                let error = decode_error(&status)?;
                // TOO_MANY_REQUESTS is about the caller, so other nodes give the same answer.
                let is_final = !error.retryable || error.code() == Code::TooManyRequests;
                is_final.then(|| Err(error.code()))
            }
        }
    }
}

/// A request with the credentials of a device.
fn authenticated_request<T>(message: T, credentials: &Credentials) -> Result<Request<T>, Status> {
    let key = STANDARD.encode(&credentials.key);
    let login = STANDARD.encode(format!("{}/{}:{key}", credentials.user, credentials.device));
    let header = format!("Basic {login}").parse();
    let header = header.map_err(|_| Status::internal("the credentials are no header"))?;
    let mut request = Request::new(message);
    request.metadata_mut().insert("authorization", header);
    Ok(request)
}
