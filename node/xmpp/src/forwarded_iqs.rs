//! Tracks the IQ requests that a client has sent to other devices, so that each gets a response
//! (RFC 6120, section 8.2.3).
//!
//! Requests and responses travel as best-effort events. A request can also reach a device that will
//! never respond, such as a native client.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

/// Maximum number of a client's IQ requests to other devices that await a response. Further
/// requests are rejected with `resource-constraint`.
const UNANSWERED_MAX: usize = 128;

/// Time after which the server responds with an error in place of the device.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// A request, identified by the device's full JID and the stanza's id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Request {
    pub(crate) device: String,
    pub(crate) id: String,
}

/// The requests that await a response, with their deadlines in ascending order.
#[derive(Debug, Default)]
pub(crate) struct ForwardedIqs(VecDeque<(Instant, Request)>);

impl ForwardedIqs {
    pub(crate) fn is_full(&self) -> bool {
        self.0.len() >= UNANSWERED_MAX
    }

    pub(crate) fn push(&mut self, request: Request, now: Instant) {
        self.0.push_back((now + RESPONSE_TIMEOUT, request));
    }

    /// Removes and returns a request, unless it has already been answered.
    pub(crate) fn take(&mut self, request: &Request) -> Option<Request> {
        let index = self.0.iter().position(|(_, other)| other == request)?;
        self.0.remove(index).map(|(_, request)| request)
    }

    /// Removes and returns the next request that has timed out.
    pub(crate) fn pop_expired(&mut self, now: Instant) -> Option<Request> {
        let expired = self.0.pop_front_if(|(deadline, _)| *deadline <= now);
        expired.map(|(_, request)| request)
    }

    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.0.front().map(|(deadline, _)| *deadline)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unanswered_requests_expire() {
        let request = |device: &str| Request {
            device: device.to_owned(),
            id: "1".to_owned(),
        };
        let now = Instant::now();
        let mut requests = ForwardedIqs::default();
        requests.push(request("a@b/1"), now);
        requests.push(request("a@b/2"), now);
        assert_eq!(requests.take(&request("a@b/3")), None);
        assert!(requests.take(&request("a@b/2")).is_some());
        assert_eq!(requests.pop_expired(now), None);
        let deadline = now + RESPONSE_TIMEOUT;
        assert_eq!(requests.next_deadline(), Some(deadline));
        assert_eq!(requests.pop_expired(deadline), Some(request("a@b/1")));
        assert_eq!(requests.next_deadline(), None);
    }
}
