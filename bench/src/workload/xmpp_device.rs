//! A device that uses XMPP with acks (XEP-0198), carbons (XEP-0280) and receipts (XEP-0184).

use std::time::Duration;

use anyhow::Result;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use tokio::time::{Instant, sleep, sleep_until};

use super::device::{BODY_BYTES, Device, LEAVE_DELAY, OnlinePeriod, Outgoing, random_body};
use crate::wire::Protocol;
use crate::wire::xmpp::{ACK_REQUEST, DOMAIN, Stanza, XmppClient};

/// Time allowed for a change of presence to reach all nodes, which the server does not confirm.
const PROPAGATION_TIME: Duration = Duration::from_secs(2);

struct Connection<'a> {
    device: &'a Device,
    client: XmppClient,
    received_stanzas: u64,
    pending_acks: u32,
}

/// Runs until the workload is dropped.
///
/// # Errors
/// Fails if a connection breaks or the server returns an error.
pub(super) async fn run(mut device: Device, server: String) -> Result<()> {
    while let Some(period) = device.periods.recv().await {
        let mut connection = Connection::open(&device, &server).await?;
        connection.serve(period).await?;
        connection.close().await?;
    }
    Ok(())
}

impl<'a> Connection<'a> {
    async fn open(device: &'a Device, server: &str) -> Result<Self> {
        let _permit = device.shared.logins.acquire().await?;
        // A new resource does not receive stanzas that were addressed to the previous connection.
        let resource = rand::random::<u32>().to_string();
        let mut client = XmppClient::open_as(server, device.account, &resource).await?;
        client.write("<iq type='set' id='carbons'><enable xmlns='urn:xmpp:carbons:2'/></iq>");
        client.expect("iq").await?;
        client.enable_acks().await?;
        client.write("<presence/>");
        Ok(Self {
            device,
            client,
            received_stanzas: 0,
            pending_acks: 0,
        })
    }

    async fn serve(&mut self, mut period: OnlinePeriod) -> Result<()> {
        let mut is_logging_in = true;
        let mut is_leaving = false;
        let mut ready_at = None;
        loop {
            let ready = sleep_until(ready_at.unwrap_or_else(Instant::now));
            tokio::select! {
                stanza = self.client.next_stanza() => {
                    let stanza = stanza?;
                    if stanza.name == "presence" {
                        ready_at.get_or_insert(Instant::now() + PROPAGATION_TIME);
                    }
                    self.handle_stanza(&stanza);
                }
                () = ready, if is_logging_in && ready_at.is_some() => {
                    is_logging_in = false;
                    self.device.record_login();
                }
                message = period.recv(), if !is_leaving => match message {
                    Some(message) => self.send(&message),
                    None => is_leaving = true,
                },
                () = sleep(LEAVE_DELAY), if is_leaving && !is_logging_in => {
                    if !self.device.awaits_message() {
                        return Ok(());
                    }
                }
            }
        }
    }

    /// Becomes unavailable before disconnecting, so that no message is routed to a closed socket.
    async fn close(mut self) -> Result<()> {
        self.client.write("<presence type='unavailable'/>");
        self.request_ack();
        while self.pending_acks > 0 {
            let stanza = self.client.next_stanza().await?;
            self.handle_stanza(&stanza);
        }
        let end = Instant::now() + PROPAGATION_TIME;
        while let Ok(stanza) = tokio::time::timeout_at(end, self.client.next_stanza()).await {
            self.handle_stanza(&stanza?);
        }
        self.acknowledge();
        self.client.close().await
    }

    fn send(&mut self, Outgoing { id, to, .. }: &Outgoing) {
        let body = BASE64.encode(random_body(Protocol::Xmpp.random_bytes(BODY_BYTES)));
        self.client.write(&format!(
            "<message type='chat' id='{id}' to='{to}@{DOMAIN}'><body>{body}</body>\
             <request xmlns='urn:xmpp:receipts'/></message>"
        ));
        self.request_ack();
    }

    fn request_ack(&mut self) {
        self.pending_acks += 1;
        self.client.write(ACK_REQUEST);
    }

    fn handle_stanza(&mut self, stanza: &Stanza) {
        match stanza.name.as_str() {
            "a" => self.pending_acks = self.pending_acks.saturating_sub(1),
            "r" => self.acknowledge(),
            "message" | "presence" | "iq" => self.received_stanzas += 1,
            _ => {}
        }
        // Only the workload's messages have a UUID as their id.
        let Ok(id) = stanza.carbon_id.as_ref().unwrap_or(&stanza.id).parse() else {
            return;
        };
        self.device.record_delivery(id);
        if stanza.carbon_id.is_none() {
            let sender = stanza.from.split('/').next().unwrap_or_default();
            self.client.write(&format!(
                "<message type='chat' to='{sender}'>\
                 <received xmlns='urn:xmpp:receipts' id='{id}'/></message>"
            ));
        }
    }

    fn acknowledge(&mut self) {
        let count = self.received_stanzas;
        self.client
            .write(&format!("<a xmlns='urn:xmpp:sm:3' h='{count}'/>"));
    }
}
