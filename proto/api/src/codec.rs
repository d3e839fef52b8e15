//! The codec of the client protocol: protobuf with small buffers.
//!
//! Each session is a stream that is open for days and mostly idle, and holds two of these buffers all the time. For a
//! message larger than the buffer, the buffer grows.

use std::marker::PhantomData;

use prost::Message;
use tonic::codec::{BufferSettings, Codec};
use tonic_prost::{ProstDecoder, ProstEncoder};

/// Initial size of a buffer in bytes; tonic's default is 8 KiB.
const BUFFER_BYTES: usize = 128;
/// Bytes that are collected before they are passed to the connection; the same as tonic's default.
const YIELD_BYTES: usize = 32 << 10;

/// The protobuf codec with small initial buffers: see the module.
#[derive(Clone, Debug)]
pub struct SmallBuffers<T, U>(PhantomData<(T, U)>);

impl<T, U> Default for SmallBuffers<T, U> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<T, U> Codec for SmallBuffers<T, U>
where
    T: Message + Send + 'static,
    U: Message + Default + Send + 'static,
{
    type Encode = T;
    type Decode = U;
    type Encoder = ProstEncoder<T>;
    type Decoder = ProstDecoder<U>;

    fn encoder(&mut self) -> Self::Encoder {
        ProstEncoder::new(BufferSettings::new(BUFFER_BYTES, YIELD_BYTES))
    }

    fn decoder(&mut self) -> Self::Decoder {
        ProstDecoder::new(BufferSettings::new(BUFFER_BYTES, YIELD_BYTES))
    }
}
