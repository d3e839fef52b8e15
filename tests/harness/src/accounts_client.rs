//! A client that calls the accounts service from a chosen source address.
//!
//! The client library hides retries, so tests that count responses use this module instead.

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

/// Timeout for a single call. A node spends up to 10 s trying to reach a shard's leader.
const CALL_TIMEOUT: Duration = Duration::from_secs(15);
/// Overall timeout for getting a response from any node, including the time to recover from a
/// fault.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(180);

/// The final outcome of a call: its result or the rejection code.
pub type CallResult<T> = Result<T, Code>;

type Stub = AccountsClient<Channel>;

/// A client for the accounts service that calls the nodes round-robin.
#[derive(Clone, Debug)]
pub struct Accounts {
    nodes: Vec<Endpoint>,
    next_node: Arc<AtomicUsize>,
}

/// A PIN request that a node has accepted.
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
    /// Creates a client with the given source address.
    ///
    /// # Errors
    /// Fails if the nodes' certificate cannot be read.
    pub fn new(servers: &Servers, source_ip: IpAddr) -> Result<Self> {
        let nodes = servers.endpoints()?.into_iter();
        let nodes = nodes.map(|node| node.local_address(Some(source_ip)));
        Ok(Self {
            nodes: nodes.collect(),
            next_node: Arc::default(),
        })
    }

    /// Requests a PIN without retrying. Returns `None` if there is no response, in which case the
    /// SMS may still have been sent.
    pub async fn request_pin(&self, phone: &str) -> Option<CallResult<PinRequest>> {
        let secret = Credentials::generate_key();
        let request = RequestPinRequest {
            phone: phone.to_owned(),
            secret: secret.clone(),
            country: String::new(),
        };
        let call = async |mut client: Stub| client.request_pin(request.clone()).await;
        let response = self.call_once(&call).await?;
        Some(response.map(|pin_response| PinRequest {
            user: pin_response.user,
            secret,
        }))
    }

    /// Submits a PIN for a new device. Retries until there is a response; the retries count as one
    /// attempt.
    ///
    /// # Errors
    /// Fails if no node responds in time.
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
            record: Default::default(),
        };
        let call = async |mut client: Stub| client.verify_pin(request.clone()).await;
        self.call_with_retry(call).await
    }

    /// Adds a device using a link code. Retries until there is a response.
    ///
    /// # Errors
    /// Fails if no node responds in time.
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

    /// Creates a code for linking one device to the account that `credentials` belongs to.
    ///
    /// # Errors
    /// Fails if no node responds in time.
    pub async fn create_link_code(&self, credentials: &Credentials) -> Result<CallResult<String>> {
        let call = async |mut client: Stub| {
            let request = authenticated_request(CreateLinkCodeRequest {}, credentials)?;
            client.create_link_code(request).await
        };
        let response = self.call_with_retry(call).await?;
        Ok(response.map(|link| link.code))
    }

    /// Lists the devices in the account that `credentials` belongs to.
    ///
    /// # Errors
    /// Fails if no node responds in time.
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

    /// Removes a device from the account that `credentials` belongs to.
    ///
    /// # Errors
    /// Fails if no node responds in time.
    pub async fn remove_device(
        &self,
        credentials: &Credentials,
        name: &str,
    ) -> Result<CallResult<()>> {
        let call = async |mut client: Stub| {
            let name = name.to_owned();
            let request = authenticated_request(
                RemoveDeviceRequest {
                    name,
                    ..RemoveDeviceRequest::default()
                },
                credentials,
            )?;
            client.remove_device(request).await
        };
        let response = self.call_with_retry(call).await?;
        Ok(response.map(drop))
    }

    async fn call_with_retry<T>(
        &self,
        call: impl AsyncFn(Stub) -> Result<Response<T>, Status>,
    ) -> Result<CallResult<T>> {
        let description = "a response from the accounts service";
        poll_until(RESPONSE_TIMEOUT, description, async || {
            Ok(self.call_once(&call).await)
        })
        .await
    }

    /// Calls the next node once. Returns `None` if the node is temporarily unavailable or its
    /// response was lost.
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
        // A paused node accepts connections but never responds.
        match timeout(CALL_TIMEOUT, attempt).await.ok()?? {
            Ok(response) => Some(Ok(response.into_inner())),
            Err(status) => {
                let error = decode_error(&status)?;
                // TOO_MANY_REQUESTS applies to the caller, so other nodes would respond the same
                // way.
                let is_final = !error.retryable || error.code() == Code::TooManyRequests;
                is_final.then(|| Err(error.code()))
            }
        }
    }
}

/// Builds a request authenticated with a device's credentials.
fn authenticated_request<T>(message: T, credentials: &Credentials) -> Result<Request<T>, Status> {
    let key = STANDARD.encode(&credentials.key);
    let login = STANDARD.encode(format!("{}/{}:{key}", credentials.user, credentials.device));
    let header = format!("Basic {login}").parse();
    let header =
        header.map_err(|_| Status::internal("the credentials are not a valid header value"))?;
    let mut request = Request::new(message);
    request.metadata_mut().insert("authorization", header);
    Ok(request)
}
