//! Users' reports of people and messages, which go to the webhook of `app.report_service`.

use prost::Message as _;
use roost_base::ids::{UserId, validate_message_id};
use roost_base::logging::Throttle;
use roost_cluster::router::client_errors;
use roost_proto::storage::SubmitReport;
use roost_proto::storage::command::Command;
use roost_proto::v1::{Code, Error, Report};

use super::{Accounts, Identity, invalid};

/// Maximum size of a report's reason, in bytes.
const REASON_BYTES_MAX: usize = 1_024;
/// Maximum size of the message in a report, in bytes.
const REPORTED_MESSAGE_BYTES_MAX: usize = 64 << 10;

impl Accounts {
    /// Queues a report, and returns once it is fsynced on a majority of replicas.
    ///
    /// # Errors
    /// `FORBIDDEN` if reporting is disabled; `NOT_FOUND` if the configured service account does not
    /// exist; `INVALID`, `TOO_MANY_REQUESTS`, `QUEUE_FULL`, `SENDER_QUOTA`, `UNAVAILABLE`.
    pub async fn report(&self, identity: &Identity, report: Report) -> Result<(), Error> {
        let Ok(service) = UserId::parse(&self.router.context.config.app.report_service) else {
            let reason = "reporting is disabled; an administrator must set app.report_service";
            return Err(client_errors::permanent(Code::Forbidden, reason));
        };
        validate(&report)?;
        let submit = Command::SubmitReport(SubmitReport {
            service: service.to_string(),
            report: Some(Report {
                reporter: identity.user.to_string(),
                ..report
            }),
        });
        self.propose(identity.caller(), &service, submit)
            .await
            .inspect_err(|error| {
                static REJECTIONS: Throttle = Throttle::new();
                if !error.retryable
                    && let Some(count) = REJECTIONS.record()
                {
                    tracing::warn!(count, reason = error.message, "failed to queue a report");
                }
            })
    }
}

fn validate(report: &Report) -> Result<(), Error> {
    validate_message_id(&report.id).map_err(invalid)?;
    if !UserId::is_valid(&report.user) || UserId::is_group(&report.user) {
        return Err(invalid("`user` must be the id of a user"));
    }
    if report.reason.len() > REASON_BYTES_MAX {
        return Err(invalid("the reason must be at most 1,024 bytes"));
    }
    let Some(message) = &report.message else {
        return Ok(());
    };
    let group = &message.group;
    let is_valid_group = group.is_empty() || UserId::is_valid(group) && UserId::is_group(group);
    if !is_valid_group || i64::try_from(message.seq).is_err() {
        return Err(invalid("invalid group address or seq"));
    }
    if message.encoded_len() > REPORTED_MESSAGE_BYTES_MAX {
        return Err(invalid("the reported message must be at most 64 KiB"));
    }
    Ok(())
}
