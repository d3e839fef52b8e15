//! The API for administrators: gRPC, with the admin token.

mod nodes;
mod recovery;

use std::collections::BTreeMap;
use std::fmt::Display;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, StreamExt as _};
use roost_proto::admin::admin_server::Admin;
use roost_proto::admin::{
    Account, AddDeviceRequest, AddDeviceResponse, ChangeServiceRequest, ChangeServiceResponse,
    Device, ExportAccountRequest, ExportedRow, ListAccountsRequest, Node, PauseMovesRequest,
    PauseMovesResponse, Queues, RecoverShardRequest, RecoverShardResponse, RemoveAccountRequest,
    RemoveAccountResponse, RemoveDeviceRequest, RemoveDeviceResponse, Replica, SetStandingRequest,
    SetStandingResponse, Shard, StatusRequest, StatusResponse, SuspendAccountRequest,
    SuspendAccountResponse, UnlockAccountRequest, UnlockAccountResponse,
};
use roost_proto::peer::{
    self, ExportUser, ListUsers, UserSummary, request, response, shard_request, shard_response,
};
use roost_proto::storage::service_change::Change;
use roost_proto::storage::{self, Outcome, command, outcome};
use roost_proto::v1::Code;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::status_of;
use crate::auth::{self, DeviceKey};
use crate::context::Placement;
use crate::controller::newcomers::change;
use crate::controller::planning::Survey;
use crate::gate::Gate;
use crate::listener::Connection;
use crate::peer::Lane;
use crate::router::{Router, refusal};
use crate::services::check_url;
use crate::types::{NodeId, ShardId, UserId, check_device_name};

/// Time limit for a shard to answer an operator's request. The client waits a little longer, so that it hears the reason.
const WITHIN: Duration = Duration::from_secs(4);
/// How long `status` waits for a node, which may be dead.
const STATUS_WITHIN: Duration = Duration::from_secs(2);
/// Number of accounts in one page of a listing.
const PAGE: u32 = 200;
/// Rows of an export that wait to be sent. A row may hold a message of the largest size.
const EXPORT_ROWS_MAX: usize = 16;

/// The admin service.
pub struct AdminService {
    gate: Arc<Gate>,
}

impl AdminService {
    /// Refuses requests until the node has joined its cluster.
    #[must_use]
    pub fn new(gate: Arc<Gate>) -> Self {
        Self { gate }
    }

    fn check<T>(&self, request: Request<T>) -> Result<T, Status> {
        let connection = Connection::of(request.extensions());
        connection.has_asked();
        let authorization = request
            .metadata()
            .get("authorization")
            .and_then(|value| value.to_str().ok());
        if auth::admin_is_welcome(authorization, &self.router()?.placement().admin_token_hash) {
            connection.has_logged_in();
            Ok(request.into_inner())
        } else {
            Err(status_of(&refusal::last(
                Code::Unauthenticated,
                "the admin token is missing or wrong; see --admin-token",
            )))
        }
    }

    fn router(&self) -> Result<&Arc<Router>, Status> {
        let sessions = self.gate.sessions().map_err(|error| status_of(&error))?;
        Ok(&sessions.router)
    }

    async fn propose(&self, user: &UserId, command: command::Command) -> Result<Outcome, Status> {
        let router = self.router()?;
        router
            .propose(router.shard_of(user), command, WITHIN)
            .await
            .map_err(|error| status_of(&refusal::from_router(&error)))
    }

    /// Proposes a command that only has to be done.
    async fn change(&self, user: &UserId, command: command::Command) -> Result<(), Status> {
        match self.propose(user, command).await?.outcome {
            Some(outcome::Outcome::Done(_)) => Ok(()),
            other => Err(refused(other)),
        }
    }
}

#[tonic::async_trait]
impl Admin for AdminService {
    async fn add_device(
        &self,
        request: Request<AddDeviceRequest>,
    ) -> Result<Response<AddDeviceResponse>, Status> {
        let request = self.check(request)?;
        let user = parse_user(&request.user)?;
        check_device_name(&request.name).map_err(invalid)?;
        let key = DeviceKey::parse(&request.key).map_err(invalid)?;
        let command = command::Command::AddDevice(storage::AddDevice {
            user: request.user,
            name: request.name,
            key_hash: key.hash().as_bytes().to_vec().into(),
            ..storage::AddDevice::default()
        });
        match self.propose(&user, command).await?.outcome {
            Some(outcome::Outcome::Device(device)) => Ok(Response::new(AddDeviceResponse {
                device: device.device,
                incarnation: device.incarnation,
            })),
            other => Err(refused(other)),
        }
    }

    async fn remove_device(
        &self,
        request: Request<RemoveDeviceRequest>,
    ) -> Result<Response<RemoveDeviceResponse>, Status> {
        let request = self.check(request)?;
        let user = parse_user(&request.user)?;
        let command = storage::RemoveDevice {
            user: request.user,
            name: request.name,
            by_device: 0,
        };
        self.change(&user, command::Command::RemoveDevice(command))
            .await?;
        Ok(Response::new(RemoveDeviceResponse {}))
    }

    async fn remove_account(
        &self,
        request: Request<RemoveAccountRequest>,
    ) -> Result<Response<RemoveAccountResponse>, Status> {
        let user = parse_user(&self.check(request)?.user)?;
        let command = storage::RemoveAccount {
            user: user.to_string(),
            by_device: 0,
            ..storage::RemoveAccount::default()
        };
        self.change(&user, command::Command::RemoveAccount(command))
            .await?;
        Ok(Response::new(RemoveAccountResponse {}))
    }

    async fn suspend_account(
        &self,
        request: Request<SuspendAccountRequest>,
    ) -> Result<Response<SuspendAccountResponse>, Status> {
        let request = self.check(request)?;
        let user = parse_user(&request.user)?;
        let command = storage::Suspend {
            user: request.user,
            suspended: request.suspended,
        };
        self.change(&user, command::Command::Suspend(command))
            .await?;
        Ok(Response::new(SuspendAccountResponse {}))
    }

    async fn unlock_account(
        &self,
        request: Request<UnlockAccountRequest>,
    ) -> Result<Response<UnlockAccountResponse>, Status> {
        let user = parse_user(&self.check(request)?.user)?;
        let command = storage::SetLock {
            user: user.to_string(),
            ..storage::SetLock::default()
        };
        self.change(&user, command::Command::SetLock(command))
            .await?;
        Ok(Response::new(UnlockAccountResponse {}))
    }

    async fn change_service(
        &self,
        request: Request<ChangeServiceRequest>,
    ) -> Result<Response<ChangeServiceResponse>, Status> {
        let request = self.check(request)?;
        let user = parse_user(&request.user)?;
        let sessions = self.gate.sessions().map_err(|error| status_of(&error))?;
        if let Some(change) = request.change {
            match &change.change {
                Some(Change::Grant(token)) => check_device_name(&token.name).map_err(invalid)?,
                Some(Change::Webhook(webhook)) if !webhook.url.is_empty() => {
                    check_url(&self.gate.context.config.app, &webhook.url).map_err(invalid)?;
                }
                _ => {}
            }
            let changed = sessions.accounts.change_service(&user, change).await;
            changed.map_err(|error| status_of(&error))?;
        }
        let service = sessions.accounts.service(&user).await;
        Ok(Response::new(service.map_err(|error| status_of(&error))?))
    }

    type ExportAccountStream = Pin<Box<dyn Stream<Item = Result<ExportedRow, Status>> + Send>>;

    async fn export_account(
        &self,
        request: Request<ExportAccountRequest>,
    ) -> Result<Response<Self::ExportAccountStream>, Status> {
        let user = parse_user(&self.check(request)?.user)?;
        let (rows, stream) = mpsc::channel(EXPORT_ROWS_MAX);
        let router = Arc::clone(self.router()?);
        tokio::spawn(async move {
            if let Err(status) = export(&router, &user, &rows).await {
                // If the receiver has gone, the error is not needed either.
                drop(rows.send(Err(status)).await);
            }
        });
        Ok(Response::new(ReceiverStream::new(stream).boxed()))
    }

    type ListAccountsStream = Pin<Box<dyn Stream<Item = Result<Account, Status>> + Send>>;

    async fn list_accounts(
        &self,
        request: Request<ListAccountsRequest>,
    ) -> Result<Response<Self::ListAccountsStream>, Status> {
        self.check(request)?;
        let (accounts, stream) = mpsc::channel(PAGE as usize);
        let router = Arc::clone(self.router()?);
        tokio::spawn(async move {
            for shard in router.placement().user_shards() {
                if let Err(status) = list_shard(&router, shard, &accounts).await {
                    // If the receiver has gone, the error is not needed either.
                    drop(accounts.send(Err(status)).await);
                    return;
                }
            }
        });
        Ok(Response::new(ReceiverStream::new(stream).boxed()))
    }

    async fn status(
        &self,
        request: Request<StatusRequest>,
    ) -> Result<Response<StatusResponse>, Status> {
        self.check(request)?;
        let router = self.router()?;
        // Without a majority of the meta shard, the status shows what this node knows.
        let newest = router.refresh_placement(STATUS_WITHIN).await;
        let placement = newest.unwrap_or_else(|_| router.placement());
        let asked = placement.nodes().keys().map(|node| async {
            let ask = peer::Request {
                request: Some(request::Request::Status(peer::StatusRequest {})),
            };
            let answer = router.peers.call(*node, Lane::Control, STATUS_WITHIN, ask);
            match answer.await.map(|answer| answer.response) {
                Ok(Some(response::Response::Status(status))) => (*node, Some(status)),
                _ => (*node, None),
            }
        });
        let answers: BTreeMap<NodeId, Option<peer::StatusResponse>> =
            futures::future::join_all(asked).await.into_iter().collect();
        let survey = Survey::new(router);
        let nodes = placement.nodes().iter().map(|(id, node)| Node {
            id: id.to_string(),
            name: node.name.clone(),
            address: node.client_address.clone(),
            ready: answers[id].as_ref().is_some_and(|status| status.ready),
            feature_level_min: node.feature_level_min,
            feature_level: node.feature_level,
            load: answers[id].as_ref().and_then(|status| status.load),
            zone: node.zone.clone(),
            standing: placement.standing(*id).unwrap_or_default().into(),
            obstacle: nodes::obstacle(&placement, &survey, *id).unwrap_or_default(),
            waits_for: nodes::waits_for(&placement, &answers, *id),
        });
        let mut nodes: Vec<Node> = nodes.collect();
        nodes.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(Response::new(StatusResponse {
            cluster_id: placement.cluster_id.clone(),
            epoch: placement.epoch,
            nodes,
            shards: placement
                .all_shards()
                .map(|shard| shard_status(&placement, shard, &answers))
                .collect(),
            queues: Some(queues(&answers)),
            warnings: answers
                .into_values()
                .flatten()
                .flat_map(|status| status.warnings)
                .collect(),
            moves: placement.moves().to_vec(),
            moves_paused: placement.moves_paused,
            recoveries: placement.recoveries.clone(),
        }))
    }

    async fn set_standing(
        &self,
        request: Request<SetStandingRequest>,
    ) -> Result<Response<SetStandingResponse>, Status> {
        let request = self.check(request)?;
        let answer = nodes::set_standing(self.router()?, &request).await?;
        Ok(Response::new(answer))
    }

    async fn recover_shard(
        &self,
        request: Request<RecoverShardRequest>,
    ) -> Result<Response<RecoverShardResponse>, Status> {
        let request = self.check(request)?;
        let answer = recovery::recover(self.router()?, &request).await?;
        Ok(Response::new(answer))
    }

    async fn pause_moves(
        &self,
        request: Request<PauseMovesRequest>,
    ) -> Result<Response<PauseMovesResponse>, Status> {
        let PauseMovesRequest { paused } = self.check(request)?;
        let pause = command::Command::PauseMoves(storage::PauseMoves { paused });
        let changed = change(self.router()?, pause, WITHIN).await;
        changed.map_err(|error| status_of(&error))?;
        Ok(Response::new(PauseMovesResponse {}))
    }
}

type Answers = BTreeMap<NodeId, Option<peer::StatusResponse>>;

fn leaders(answers: &Answers) -> impl Iterator<Item = (NodeId, &peer::ReplicaStatus)> {
    answers.iter().flat_map(|(node, status)| {
        let replicas = status.iter().flat_map(|status| &status.replicas);
        replicas
            .filter(|replica| replica.leader)
            .map(move |replica| (*node, replica))
    })
}

fn shard_status(placement: &Placement, shard: ShardId, answers: &Answers) -> Shard {
    // After a partition two replicas may claim to lead. The one with the higher term is right.
    let leader = leaders(answers)
        .filter(|(_, replica)| replica.shard == shard.0)
        .max_by_key(|(_, replica)| replica.term);
    let last_log = leader.map_or(0, |(_, replica)| replica.last_log);
    let replicas = placement.replicas(shard).iter().map(|(id, node)| {
        let known = answers
            .get(node)
            .and_then(Option::as_ref)
            .and_then(|status| {
                status
                    .replicas
                    .iter()
                    .find(|replica| replica.replica == id.0)
            });
        Replica {
            node: node.to_string(),
            role: known.map_or_else(|| "unreachable".to_owned(), |replica| replica.role.clone()),
            lag_entries: known.map_or(last_log, |replica| last_log.saturating_sub(replica.applied)),
            replica: id.0,
            snapshot_bytes: known.and_then(|replica| replica.snapshot_bytes),
        }
    });
    Shard {
        id: shard.0,
        leader: leader.map(|(node, _)| node.to_string()).unwrap_or_default(),
        term: leader.map_or(0, |(_, replica)| replica.term),
        time_ahead_ms: leader.map_or(0, |(_, replica)| replica.time_ahead_ms),
        replicas: replicas.collect(),
    }
}

fn queues(answers: &Answers) -> Queues {
    let mut queues = Queues::default();
    for (_, replica) in leaders(answers) {
        queues.entries += replica.queued_entries;
        queues.bytes += replica.queued_bytes;
        queues.oldest_ms = queues.oldest_ms.max(replica.oldest_ms);
    }
    queues
}

async fn list_shard(
    router: &Router,
    shard: ShardId,
    accounts: &mpsc::Sender<Result<Account, Status>>,
) -> Result<(), Status> {
    let mut after = String::new();
    loop {
        let request = shard_request::Request::ListUsers(ListUsers {
            after: after.clone(),
            limit: PAGE,
        });
        let answer = router
            .request(shard, request, WITHIN)
            .await
            .map_err(|error| status_of(&refusal::from_router(&error)))?;
        let shard_response::Response::Users(page) = answer else {
            return Err(mismatch());
        };
        for user in page.users {
            if accounts.send(Ok(account(user))).await.is_err() {
                return Ok(());
            }
        }
        if !page.more {
            return Ok(());
        }
        after = page.last;
    }
}

/// Sends all rows of a user, page by page.
async fn export(
    router: &Router,
    user: &UserId,
    rows: &mpsc::Sender<Result<ExportedRow, Status>>,
) -> Result<(), Status> {
    let mut from = bytes::Bytes::new();
    loop {
        let request = shard_request::Request::ExportUser(ExportUser {
            user: user.to_string(),
            from,
        });
        let answer = router.request(router.shard_of(user), request, WITHIN).await;
        let answer = answer.map_err(|error| status_of(&refusal::from_router(&error)))?;
        let shard_response::Response::Export(page) = answer else {
            return Err(mismatch());
        };
        for row in page.rows {
            if rows.send(Ok(row)).await.is_err() {
                return Ok(());
            }
        }
        if page.next.is_empty() {
            return Ok(());
        }
        from = page.next;
    }
}

fn account(user: UserSummary) -> Account {
    Account {
        user: user.user,
        queued_entries: user.entries,
        queued_bytes: user.bytes,
        devices: user
            .devices
            .into_iter()
            .map(|device| Device {
                device: device.device,
                name: device.name,
                cursor: device.cursor,
            })
            .collect(),
    }
}

fn parse_user(text: &str) -> Result<UserId, Status> {
    UserId::parse(text).map_err(invalid)
}

fn invalid(error: impl Display) -> Status {
    status_of(&refusal::last(Code::Invalid, &error.to_string()))
}

fn refused(outcome: Option<outcome::Outcome>) -> Status {
    match outcome {
        Some(outcome::Outcome::Refused(error)) => status_of(&error),
        _ => mismatch(),
    }
}

fn mismatch() -> Status {
    let message = "a node answered something else than it was asked";
    status_of(&refusal::last(Code::Internal, message))
}
