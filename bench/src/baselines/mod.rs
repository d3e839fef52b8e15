//! Runs other systems under the same loads as Roost, as baselines. They run on loopback from their
//! Debian packages and are measured the same way as Roost.

mod ejabberd;
mod erlang;
mod rabbitmq;
mod sync_counter;
mod system;

use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use system::System;

use crate::generator_fleet::Fleet;
use crate::load::{GeneratorCommand, Load, Pace, RecipientChoice, Sends};
use crate::measurement_window::MeasurementWindow;
use crate::measurements::Run;
use crate::roost::Roost;
use crate::scenario_options::{Scenario, ScenarioOptions};
use crate::scenarios::{offline_accept, realistic};
use crate::target::Target;
use crate::users::Users;
use crate::wire::Protocol;
use crate::workload::Mix;

/// Warm-up time before sync calls are counted. They are then counted for `TRACE_DURATION`.
const TRACE_WARM_UP: Duration = Duration::from_millis(100);
const TRACE_DURATION: Duration = Duration::from_secs(3);
/// Sender and recipient used while counting sync calls.
const TRACED_SENDER: Users = Users::new(
    offline_accept::SENDERS.first + offline_accept::SENDERS.count,
    1,
);
const TRACED_RECIPIENT: Users = Users::new(offline_accept::RECIPIENTS.count, 1);
const TRACED_BODY_BYTES: usize = 256;

/// A system to compare Roost with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Baseline {
    Ejabberd,
    /// RabbitMQ with the given number of queues.
    RabbitMq(u32),
    /// Roost with the realistic workload of the baselines: only direct messages, and one connection
    /// (a WebSocket) per device.
    RoostDirect,
}

impl Baseline {
    pub(crate) const ALL: [Self; 4] = [
        Self::RoostDirect,
        Self::Ejabberd,
        Self::RabbitMq(1),
        Self::RabbitMq(64),
    ];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Ejabberd => "ejabberd-3-nodes",
            Self::RabbitMq(1) => "rabbitmq-r3-1-queue",
            Self::RabbitMq(_) => "rabbitmq-r3-64-queues",
            Self::RoostDirect => "roost-direct",
        }
    }

    /// Whether the scenario applies to this system.
    pub(crate) fn supports(self, scenario: Scenario) -> bool {
        match self {
            Self::Ejabberd => matches!(scenario, Scenario::Realistic | Scenario::OfflineAccept),
            Self::RabbitMq(_) => scenario == Scenario::OfflineAccept,
            Self::RoostDirect => scenario == Scenario::Realistic,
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
        if scenario == Scenario::Realistic {
            realistic::measure(&target, system.roost.as_ref(), Mix::Direct, options).await
        } else {
            self.measure_accepts(&target, options).await
        }
    }

    async fn measure_accepts(self, target: &Target, options: &ScenarioOptions) -> Result<Run> {
        let syncs = self.measure_syncs_per_message(target).await?;
        let load = offline_accept::load(self.recipients(offline_accept::RECIPIENTS), options);
        let window = MeasurementWindow::open("offline-accept", target, load, options).await?;
        let mut run = window.measure().await?.run;
        run.add("sync calls, one message at a time", "per message", syncs);
        run.add("in flight per sender", "messages", options.window as f64);
        Ok(run)
    }

    async fn start(self, scenario: Scenario, options: &ScenarioOptions) -> Result<System> {
        let directory: &Path = &options.data.join(self.name());
        match self {
            Self::Ejabberd if scenario == Scenario::Realistic => {
                ejabberd::start(directory, &[Users::new(0, options.users())], true).await
            }
            Self::Ejabberd => {
                let accounts = [
                    offline_accept::SENDERS,
                    offline_accept::RECIPIENTS,
                    TRACED_SENDER,
                    TRACED_RECIPIENT,
                ];
                ejabberd::start(directory, &accounts, false).await
            }
            Self::RabbitMq(queues) => rabbitmq::start(directory, queues).await,
            Self::RoostDirect => {
                let mut system = System::new(directory)?;
                let roost = Roost::start_with(options, options.shards, "").await?;
                system.servers = roost.websocket_target().servers;
                system.roost = Some(roost);
                Ok(system)
            }
        }
    }

    /// Returns the messaging protocol, or `None` for Roost's own.
    fn protocol(self) -> Option<Protocol> {
        match self {
            Self::Ejabberd => Some(Protocol::Xmpp),
            Self::RabbitMq(_) => Some(Protocol::Amqp),
            Self::RoostDirect => None,
        }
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
