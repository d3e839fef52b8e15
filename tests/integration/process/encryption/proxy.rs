//! A proxy that plays a hostile server. It speaks gRPC to the native SDK, and WebSocket and
//! gRPC-Web to the TypeScript SDK.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use anyhow::{Context as _, Result};
use bytes::{Buf as _, Bytes, BytesMut};
use futures::{StreamExt as _, TryStreamExt as _};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::header::{CONTENT_LENGTH, CONTENT_RANGE, RANGE};
use hyper::upgrade::OnUpgrade;
use hyper::{Method, Request, Response, StatusCode, client, server};
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message;
use roost_proto::accounts::{ChatKeys, Group};
use roost_proto::v1::{self, ClientFrame, Envelope, ServerFrame, client_frame, server_frame};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::{self, protocol::Role};

use super::new_source;
use crate::sdk_devices::Sdk;

/// Size of a gRPC message's header: its flags and its length.
const HEADER_BYTES: usize = 5;

type Body = UnsyncBoxBody<Bytes, hyper::Error>;
type Hook<T> = Option<Box<dyn FnMut(&mut T) + Send>>;

/// The proxy's changes to the server's responses, and the requests that it has seen.
#[derive(Default)]
pub(super) struct State {
    pub(super) on_welcome: Hook<v1::Welcome>,
    /// Gets each encrypted message, and can remove it.
    pub(super) on_message: Hook<Option<Envelope>>,
    pub(super) on_response: Hook<v1::SendResponse>,
    pub(super) on_group: Hook<Group>,
    pub(super) on_keys: Hook<ChatKeys>,
    /// Gets the whole file, of which the device then receives the range that it has asked for.
    pub(super) on_download: Hook<Vec<u8>>,
    pub(super) sends: Vec<v1::Send>,
    pub(super) published_count: usize,
    pub(super) uploaded_bytes: usize,
    /// Uploads stall once they have reached this number of bytes.
    pub(super) uploaded_bytes_max: Option<usize>,
}

pub(super) struct Proxy {
    pub(super) url: String,
    relay: Relay,
    _task: JoinSet<()>,
}

#[derive(Clone)]
struct Relay {
    sdk: Sdk,
    target: SocketAddr,
    source: SocketAddr,
    state: Arc<Mutex<State>>,
    cuts: watch::Sender<()>,
}

impl Proxy {
    pub(super) async fn start(sdk: Sdk, target_url: &str) -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let url = format!("http://{}", listener.local_addr()?);
        let relay = Relay {
            sdk,
            target: target_url.trim_start_matches("http://").parse()?,
            source: new_source(),
            state: Arc::default(),
            cuts: watch::Sender::new(()),
        };
        let (mut task, shared) = (JoinSet::new(), relay.clone());
        task.spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                shared.spawn(shared.clone().serve(client));
            }
        });
        Ok(Self {
            url,
            relay,
            _task: task,
        })
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.relay.state()
    }

    /// Closes all connections.
    pub(super) fn cut(&self) {
        self.relay.cuts.send_replace(());
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.cut();
    }
}

impl Relay {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs a connection until the next cut. The device sees an error as a lost connection.
    fn spawn<T>(&self, connection: impl Future<Output = T> + Send + 'static) {
        let mut cuts = self.cuts.subscribe();
        tokio::spawn(async move {
            tokio::select! { _ = cuts.changed() => {}, _ = connection => {} }
        });
    }

    async fn serve(self, client: TcpStream) -> Result<()> {
        client.set_nodelay(true)?;
        let (io, sdk) = (TokioIo::new(client), self.sdk);
        let service = hyper::service::service_fn(move |request| self.clone().handle(request));
        if sdk == Sdk::Native {
            let builder = server::conn::http2::Builder::new(TokioExecutor::new());
            return Ok(builder.serve_connection(io, service).await?);
        }
        let connection = server::conn::http1::Builder::new().serve_connection(io, service);
        Ok(connection.with_upgrades().await?)
    }

    async fn handle(self, mut request: Request<Incoming>) -> Result<Response<Body>> {
        let (path, method) = (request.uri().path().to_owned(), request.method().clone());
        let upgrade = hyper::upgrade::on(&mut request);
        self.state().published_count += usize::from(path.ends_with("/PublishKeys"));
        let (mut head, body) = request.into_parts();
        let range = head.headers.remove(RANGE);
        let body = match method {
            Method::PATCH => self.count_upload(body).await?,
            _ if path.ends_with("/Session") => self.map_messages(body, Self::observe),
            _ => body.boxed_unsync(),
        };
        let mut response = self.forward(Request::from_parts(head, body)).await?;
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            self.spawn(
                self.clone()
                    .relay_websocket([upgrade, hyper::upgrade::on(&mut response)]),
            );
        }
        let (mut head, body) = response.into_parts();
        head.headers.remove(CONTENT_LENGTH);
        let body = if path.ends_with("/Session") {
            self.map_messages(body, Self::change_frame)
        } else if path.ends_with("/GetKeys") {
            self.map_messages(body, |relay, it| {
                edit(it, |it| call(&mut relay.state().on_keys, it))
            })
        } else if path.ends_with("/CreateGroup") || path.ends_with("/GetGroup") {
            self.map_messages(body, |relay, it| {
                edit(it, |it| call(&mut relay.state().on_group, it))
            })
        } else if let Some(range) = range.filter(|_| head.status == StatusCode::OK) {
            let mut content = body.collect().await?.to_bytes().to_vec();
            call(&mut self.state().on_download, &mut content);
            let range = range.to_str()?.trim_start_matches("bytes=").split_once('-');
            let (first, last) = range.context("the range is malformed")?;
            let end = content.len().min(last.parse::<usize>()? + 1);
            let part = content.get(first.parse()?..end).filter(|it| !it.is_empty());
            head.status = part.map_or(StatusCode::RANGE_NOT_SATISFIABLE, |_| {
                StatusCode::PARTIAL_CONTENT
            });
            let total = format!("bytes */{}", content.len());
            head.headers.insert(CONTENT_RANGE, total.parse()?);
            full(Bytes::copy_from_slice(part.unwrap_or_default()))
        } else {
            body.boxed_unsync()
        };
        Ok(Response::from_parts(head, body))
    }

    async fn forward(&self, request: Request<Body>) -> Result<Response<Incoming>> {
        let socket = TcpSocket::new_v4()?;
        socket.bind(self.source)?;
        let server = socket.connect(self.target).await?;
        server.set_nodelay(true)?;
        let io = TokioIo::new(server);
        if self.sdk == Sdk::Native {
            let handshake = client::conn::http2::handshake(TokioExecutor::new(), io);
            let (mut sender, connection) = handshake.await?;
            self.spawn(connection);
            return Ok(sender.send_request(request).await?);
        }
        let (mut sender, connection) = client::conn::http1::handshake(io).await?;
        self.spawn(connection.with_upgrades());
        Ok(sender.send_request(request).await?)
    }

    async fn count_upload(&self, body: Incoming) -> Result<Body> {
        let content = body.collect().await?.to_bytes();
        let mut state = self.state();
        let is_open = (state.uploaded_bytes_max).is_none_or(|max| state.uploaded_bytes < max);
        anyhow::ensure!(is_open, "the upload is stalled");
        state.uploaded_bytes += content.len();
        Ok(full(content))
    }

    async fn relay_websocket(self, [client, server]: [OnUpgrade; 2]) -> Result<()> {
        let open = async |upgrade: OnUpgrade, role| {
            let io = TokioIo::new(upgrade.await?);
            anyhow::Ok(
                WebSocketStream::from_raw_socket(io, role, None)
                    .await
                    .split(),
            )
        };
        let (to_client, requests) = open(client, Role::Server).await?;
        let (to_server, responses) = open(server, Role::Client).await?;
        let map = |message, change: fn(&Self, Bytes) -> Bytes| match message {
            tungstenite::Message::Binary(bytes) => change(&self, bytes).into(),
            other => other,
        };
        tokio::select! {
            result = requests.map_ok(|it| map(it, Self::observe)).forward(to_server) => result?,
            result = responses.map_ok(|it| map(it, Self::change_frame)).forward(to_client) => result?,
        }
        Ok(())
    }

    /// Applies `change` to each message of a gRPC or gRPC-Web body.
    fn map_messages(&self, body: Incoming, change: fn(&Self, Bytes) -> Bytes) -> Body {
        let (relay, mut pending) = (self.clone(), BytesMut::new());
        let mut map = move |data: Bytes| {
            pending.extend(data);
            let mut output = Vec::new();
            while let Some(mut header) = pending.get(..HEADER_BYTES)
                && let (flags, end) = (header.get_u8(), HEADER_BYTES + header.get_u32() as usize)
                && pending.len() >= end
            {
                let message = pending.split_to(end).freeze().split_off(HEADER_BYTES);
                // The trailers of gRPC-Web have a flag.
                let message = if flags == 0 {
                    change(&relay, message)
                } else {
                    message
                };
                output.push(flags);
                output.extend((message.len() as u32).to_be_bytes());
                output.extend(message);
            }
            Bytes::from(output)
        };
        body.map_frame(move |frame| frame.map_data(&mut map))
            .boxed_unsync()
    }

    fn observe(&self, bytes: Bytes) -> Bytes {
        edit(bytes, |ClientFrame { frame }| {
            if let Some(client_frame::Frame::Send(send)) = frame {
                self.state().sends.push(send.clone());
            }
        })
    }

    fn change_frame(&self, bytes: Bytes) -> Bytes {
        edit(bytes, |ServerFrame { frame }| match frame {
            Some(server_frame::Frame::Welcome(it)) => call(&mut self.state().on_welcome, it),
            Some(server_frame::Frame::Send(it)) => call(&mut self.state().on_response, it),
            Some(server_frame::Frame::Entries(frame)) => {
                for v1::Entry { envelope, .. } in &mut frame.entries {
                    if envelope
                        .as_ref()
                        .is_some_and(|it| it.kind() == v1::Kind::Encrypted)
                    {
                        call(&mut self.state().on_message, envelope);
                    }
                }
            }
            Some(_) | None => {}
        })
    }
}

fn call<T>(hook: &mut Hook<T>, value: &mut T) {
    hook.iter_mut().for_each(|hook| hook(value));
}

fn edit<M: Message + Default>(bytes: Bytes, change: impl FnOnce(&mut M)) -> Bytes {
    let mut message = M::decode(bytes).expect("both sides follow the protocol");
    change(&mut message);
    message.encode_to_vec().into()
}

fn full(content: Bytes) -> Body {
    Full::new(content)
        .map_err(|never| match never {})
        .boxed_unsync()
}
