//! Streams of the items that a client receives.

use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};

use futures::Stream;
use roost_api::v1::EphemeralEvent;
use tokio::sync::{broadcast, mpsc};
use tokio_stream::wrappers::BroadcastStream;
use tokio_stream::wrappers::errors::BroadcastStreamRecvError;

use crate::message::{Event, Incoming, Receipt};

/// Stream of the entries in the user's queue. It yields every entry once and in order, and ends
/// when the client terminates. If a client has several of these streams, each entry goes to only
/// one of them.
#[derive(Clone, Debug)]
pub struct Entries(pub(crate) Arc<Mutex<mpsc::Receiver<Box<Incoming>>>>);

impl Stream for Entries {
    type Item = Incoming;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Incoming>> {
        let mut entries = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let entry = entries.poll_recv(context);
        entry.map(|entry| entry.map(|entry| *entry))
    }
}

/// Stream of other users' presence and typing events. Events are dropped if the consumer falls
/// behind. It ends when the client terminates. If a client has several of these streams, each event
/// goes to only one of them.
#[derive(Clone, Debug)]
pub struct EphemeralEvents(pub(crate) Arc<Mutex<mpsc::Receiver<Box<EphemeralEvent>>>>);

impl Stream for EphemeralEvents {
    type Item = EphemeralEvent;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<EphemeralEvent>> {
        let mut events = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let event = events.poll_recv(context);
        event.map(|event| event.map(|event| *event))
    }
}

/// Error yielded when the consumer fell behind, with the number of dropped items. Query the status
/// of unresolved messages to catch up.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0} items were dropped because the consumer fell behind")]
pub struct Lagged(pub u64);

/// Stream of the receipts that arrive after its creation. It ends when the client terminates.
#[derive(Debug)]
pub struct Receipts(pub(crate) BroadcastStream<Receipt>);

/// Stream of the session events that occur after its creation. It ends when the client terminates.
#[derive(Debug)]
pub struct Events(pub(crate) BroadcastStream<Event>);

macro_rules! broadcast_stream {
    ($stream:ty, $item:ty) => {
        impl From<broadcast::Receiver<$item>> for $stream {
            fn from(receiver: broadcast::Receiver<$item>) -> Self {
                Self(BroadcastStream::new(receiver))
            }
        }

        impl Stream for $stream {
            type Item = Result<$item, Lagged>;

            fn poll_next(
                mut self: Pin<&mut Self>,
                context: &mut Context<'_>,
            ) -> Poll<Option<Self::Item>> {
                Pin::new(&mut self.0).poll_next(context).map(|item| {
                    item.map(|item| {
                        item.map_err(|BroadcastStreamRecvError::Lagged(count)| Lagged(count))
                    })
                })
            }
        }
    };
}

broadcast_stream!(Receipts, Receipt);
broadcast_stream!(Events, Event);
