//! Runs other systems under the same loads as Roost, as baselines. They run on loopback from their
//! Debian packages and are measured the same way as Roost.

mod ejabberd;
mod erlang;
mod jetstream;
mod nginx;
mod prosody;
mod rabbitmq;
mod roost_xmpp;
mod sync_counter;
mod system;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use system::System;

use crate::generator_fleet::Fleet;
use crate::load::{GeneratorCommand, Load, Pace, RecipientChoice, Sends};
use crate::measurement_window::MeasurementWindow;
use crate::measurements::Run;
use crate::progress;
use crate::roost::Roost;
use crate::scenario_options::{Scenario, ScenarioOptions};
use crate::scenarios::files::FileServers;
use crate::scenarios::{
    files, idle_sessions, latency_curve, offline_accept, online_delivery, realistic,
    reconnect_storm,
};
use crate::target::Target;
use crate::users::Users;
use crate::wire::Protocol;
use crate::workload::Mix;

/// Warm-up time before sync calls are counted. They are then counted for `TRACE_DURATION`.
const TRACE_WARM_UP: Duration = Duration::from_millis(100);
const TRACE_DURATION: Duration = Duration::from_secs(3);
/// Sender and recipient used while counting sync calls.
const TRACED_SENDER: Users = Users::new(
    online_delivery::SENDERS.first + online_delivery::SENDERS.count,
    1,
);
const TRACED_RECIPIENT: Users = Users::new(offline_accept::RECIPIENTS.count, 1);
const TRACED_BODY_BYTES: usize = 256;

/// A system to compare Roost with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Baseline {
    JetStream,
    Nginx,
    Ejabberd,
    Prosody,
    /// RabbitMQ with the given number of queues.
    RabbitMq(u32),
    /// Roost with the realistic workload of the baselines: only direct messages, and one connection
    /// (a WebSocket) per device.
    RoostDirect,
    /// Roost over XMPP, measured like a baseline.
    RoostXmpp,
    /// Roost over XMPP with TLS.
    RoostXmppTls,
}

impl Baseline {
    pub(crate) const ALL: [Self; 9] = [
        Self::RoostDirect,
        Self::RoostXmpp,
        Self::RoostXmppTls,
        Self::JetStream,
        Self::Nginx,
        Self::Ejabberd,
        Self::Prosody,
        Self::RabbitMq(1),
        Self::RabbitMq(64),
    ];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::JetStream => "nats-jetstream-r3",
            Self::Nginx => "nginx",
            Self::Ejabberd => "ejabberd-3-nodes",
            Self::Prosody => "prosody",
            Self::RabbitMq(1) => "rabbitmq-r3-1-queue",
            Self::RabbitMq(_) => "rabbitmq-r3-64-queues",
            Self::RoostDirect => "roost-direct",
            Self::RoostXmpp => "roost-xmpp",
            Self::RoostXmppTls => "roost-xmpp-tls",
        }
    }

    /// Whether the scenario applies to this system.
    pub(crate) fn supports(self, scenario: Scenario) -> bool {
        match self {
            Self::JetStream => scenario == Scenario::OfflineAccept && !jetstream::is_too_old(),
            Self::RabbitMq(_) => scenario == Scenario::OfflineAccept,
            Self::RoostXmppTls => scenario == Scenario::IdleSessions,
            Self::Nginx => scenario == Scenario::Files,
            Self::RoostDirect => scenario == Scenario::Realistic,
            Self::Ejabberd if matches!(scenario, Scenario::Realistic | Scenario::LatencyCurve) => {
                true
            }
            Self::Ejabberd | Self::Prosody | Self::RoostXmpp => {
                matches!(
                    scenario,
                    Scenario::OfflineAccept
                        | Scenario::OnlineDelivery
                        | Scenario::IdleSessions
                        | Scenario::ReconnectStorm
                )
            }
        }
    }

    /// Describes the system's durability guarantee for an accepted message.
    fn accept_guarantee(self) -> &'static str {
        match self {
            Self::JetStream => "PubAck: synced on a majority",
            Self::Nginx => "201 Created: written to a file, not synced",
            Self::Ejabberd => {
                "XEP-0198 ack: written to the tables on the sender's node, not synced"
            }
            Self::Prosody => "XEP-0198 ack: written to the recipient's file, not synced",
            Self::RoostDirect => "send response: synced on a majority",
            Self::RabbitMq(_) => "publisher confirm: synced on a majority",
            Self::RoostXmpp | Self::RoostXmppTls => "XEP-0198 ack: synced on a majority",
        }
    }

    /// Runs a scenario once against an empty system.
    ///
    /// # Errors
    /// Fails if the system does not start or a generator fails.
    pub(crate) async fn run(self, scenario: Scenario, options: &ScenarioOptions) -> Result<Run> {
        let system = self.start(scenario, options).await?;
        let target = Target {
            name: self.name(),
            baseline_protocol: self.protocol(),
            servers: system.servers.clone(),
            certificate: None,
            pids: system.pids(),
        };
        match scenario {
            Scenario::Realistic => {
                realistic::measure(&target, system.roost.as_ref(), Mix::Direct, options).await
            }
            Scenario::IdleSessions => idle_sessions::measure(&target, options).await,
            Scenario::LatencyCurve => latency_curve::measure(&target, options).await,
            Scenario::ReconnectStorm => reconnect_storm::measure(&target, options).await,
            Scenario::Files => {
                let file_servers = FileServers {
                    servers: target.servers,
                    pids: target.pids,
                    requires_login: false,
                };
                files::measure(&Arc::new(file_servers), options).await
            }
            _ => self.measure_messages(scenario, &target, options).await,
        }
    }

    async fn measure_messages(
        self,
        scenario: Scenario,
        target: &Target,
        options: &ScenarioOptions,
    ) -> Result<Run> {
        let log =
            |message: &str| progress::log(scenario.name(), &format!("{}: {message}", self.name()));
        log(match scenario {
            Scenario::OnlineDelivery => "a message is counted when it reaches its receiver",
            _ => self.accept_guarantee(),
        });
        let syncs = self.measure_syncs_per_message(target).await?;
        let verdict = if syncs < 1.0 {
            "does not sync before responding"
        } else {
            "syncs before responding"
        };
        log(&format!("{verdict} ({syncs:.1} sync calls per message)"));
        let loads = match scenario {
            Scenario::OnlineDelivery => online_delivery::loads(options).to_vec(),
            _ => vec![(
                "",
                offline_accept::load(self.recipients(offline_accept::RECIPIENTS), options),
            )],
        };
        let mut run = Run::default();
        for (prefix, load) in loads {
            let window = MeasurementWindow::open(scenario.name(), target, load, options).await?;
            let mut result = window.measure().await?;
            result.run.add(
                "written to disk, all nodes",
                "bytes per message",
                result.written_bytes as f64 / result.outcome.completed as f64,
            );
            run.extend(prefix, result.run);
        }
        run.add("sync calls, one message at a time", "per message", syncs);
        run.add("in flight per sender", "messages", options.window as f64);
        Ok(run)
    }

    async fn start(self, scenario: Scenario, options: &ScenarioOptions) -> Result<System> {
        let directory: &Path = &options.data.join(self.name());
        let receivers = match scenario {
            Scenario::OnlineDelivery => online_delivery::RECEIVERS,
            _ => offline_accept::RECIPIENTS,
        };
        let accounts = match scenario {
            Scenario::Realistic => vec![Users::new(0, options.users())],
            Scenario::LatencyCurve => vec![latency_curve::SENDERS, latency_curve::RECEIVERS],
            _ => vec![
                online_delivery::SENDERS,
                receivers,
                TRACED_SENDER,
                TRACED_RECIPIENT,
            ],
        };
        match self {
            Self::JetStream => jetstream::start(directory).await,
            Self::Nginx => nginx::start(directory).await,
            Self::Ejabberd => {
                ejabberd::start(directory, &accounts, scenario == Scenario::Realistic).await
            }
            Self::Prosody => prosody::start(directory, &accounts).await,
            Self::RabbitMq(queues) => rabbitmq::start(directory, queues).await,
            Self::RoostDirect => {
                let mut system = System::new(directory)?;
                let roost = Roost::start_with(options, options.shards, "").await?;
                system.servers = roost.websocket_target().servers;
                system.roost = Some(roost);
                Ok(system)
            }
            Self::RoostXmpp => roost_xmpp::start(directory, options, &accounts).await,
            Self::RoostXmppTls => {
                let mut options = options.clone();
                options.tls = true;
                roost_xmpp::start(directory, &options, &accounts).await
            }
        }
    }

    /// Returns the messaging protocol, or `None` for a file server and for Roost's own protocol.
    fn protocol(self) -> Option<Protocol> {
        Some(match self {
            Self::JetStream => Protocol::Nats,
            Self::Ejabberd | Self::Prosody | Self::RoostXmpp | Self::RoostXmppTls => Protocol::Xmpp,
            Self::RabbitMq(_) => Protocol::Amqp,
            Self::Nginx | Self::RoostDirect => return None,
        })
    }

    /// Returns the recipients for this system. For RabbitMQ, they are queues instead of users.
    fn recipients(self, users: Users) -> Users {
        match self {
            Self::RabbitMq(queues) => Users::new(0, queues),
            _ => users,
        }
    }

    /// Measures sync calls per message, with one sender and one message in flight. A system that
    /// syncs before responding makes at least one call per message.
    async fn measure_syncs_per_message(self, target: &Target) -> Result<f64> {
        let load = Load::Sends(Sends {
            senders: TRACED_SENDER,
            recipients: self.recipients(TRACED_RECIPIENT),
            choice: RecipientChoice::Random,
            body_bytes: TRACED_BODY_BYTES,
            pace: Pace::Window(1),
            messages: None,
        });
        let mut fleet = Fleet::start(target, load, 1).await?;
        fleet.broadcast(GeneratorCommand::Go).await?;
        fleet.run_for(TRACE_WARM_UP, |_, _| ()).await?;
        let trace = sync_counter::Trace::attach(&target.pids).await?;
        fleet.broadcast(GeneratorCommand::Measure).await?;
        fleet.run_for(TRACE_DURATION, |_, _| ()).await?;
        let messages = fleet.stop().await?.completed;
        Ok(trace.stop().await? as f64 / messages.max(1) as f64)
    }
}
